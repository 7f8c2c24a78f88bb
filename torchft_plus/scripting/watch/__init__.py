"""Everything that watches a user's script: step boundaries, rank layouts, searches of the heap, and checks of the loop.

A guess in this package only produces what the script could have declared. A check may refuse or warn, but never changes what is
trained. The native Manager and the TorchTitan plugin do not import it.
"""
