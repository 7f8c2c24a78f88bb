from .donor.server import StateServer as StateServer
from .errors import StateError as StateError
from .joiner.catch_up import CatchUp as CatchUp
from .joiner.fetch import FetchReport as FetchReport
from .joiner.fetch import fetch_state as fetch_state
from .model.manifest import Manifest as Manifest
from .model.registry import StateRegistry as StateRegistry
from .model.registry import describe_mismatch as describe_mismatch
