# Sourced by the other scripts: creates virtual environments in the checkout, and keeps them up to date.

export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_INPUT=1 PIP_ROOT_USER_ACTION=ignore
# Modules are compiled when they are first imported: compiling all of torch would take minutes.
unset PYTHONDONTWRITEBYTECODE
# The torch that each torchtitan is tested with. 0.3.0 needs 2.14 for pipeline parallelism.
TITAN=$(sed -n 's/^torchtitan==//p' tests/constraints/requirements.txt)
declare -A TORCH_FOR=([$TITAN]=$(grep '^torch==' tests/constraints/requirements.txt) [0.3.0]=torch==2.14.1 [0.2.2]=torch==2.13.0)
CONSTRAINTS=${CONSTRAINTS:-$PWD/tests/constraints/default.txt}
UV_VERSION=0.14.1
DEFAULT_PYTHON=$(<.python-version) # The newest on which torchtitan can be installed.
OLDEST_PYTHON=3.12                 # That of the vendors' images. Monarch and torchft are built for it too.
NEWEST_PYTHON=3.15

# version_of PYTHON: print its version without the patch number, or nothing if it does not run.
version_of() { "$1" -c 'import sys; print(*sys.version_info[:2], sep=".")' 2>/dev/null || true; }

# find_python [VERSION]: print a Python of this version. PYTHON_3_12 names the one for 3.12, and so on.
# Without a version, print the Python of .venv: the one that PYTHON names, or else one that can install torchtitan.
find_python() {
    local variable=PYTHON versions=("$DEFAULT_PYTHON" "$OLDEST_PYTHON") version candidate
    if [[ $# -gt 0 ]]; then
        variable=PYTHON_${1/./_}
        versions=("$1")
    fi
    local candidates=("${versions[@]/#/python}" python3)
    [[ -z ${!variable:-} ]] || candidates=("${!variable}")
    for candidate in "${candidates[@]}"; do
        version=$(version_of "$candidate")
        if [[ -n $version && " ${versions[*]} " == *" $version "* ]]; then
            # A version manager's link may be in a closed home, where the tests' ordinary users could not follow it.
            "$candidate" -c 'import os, sys; print(os.path.realpath(sys.executable))'
            return
        fi
    done
    echo "this command needs Python ${versions[0]}: install it, for example by 'uv python install ${versions[0]}', or name it by $variable=..." >&2
    return 1
}

# from_pyproject EXPRESSION: print a list from pyproject.toml, one item a line. `project` is its main table.
from_pyproject() {
    "$(find_python)" -c "import tomllib; project = tomllib.load(open('pyproject.toml', 'rb'))['project']; print(*$1, sep='\n')"
}

# require_disk GB: stop if the checkout's disk has less free. A disk that fills up fails tests with unrelated errors.
require_disk() {
    local free=$(($(df -Pk . | awk 'NR == 2 { print $4 }') / 1024 / 1024))
    [[ $free -ge $1 ]] && return
    echo "this run needs $1 GB of disk space in $PWD, but only $free GB are free" >&2
    return 1
}

site_packages() { "$1/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }

# keep_or_create FOLDER PYTHON: create an empty environment, unless the folder has one for that version of Python.
keep_or_create() { [[ $(version_of "$1/bin/python") == "$(version_of "$2")" ]] || new_environment "$1" "$2"; }

# .venv is the only environment with pip, which installs uv there.
require_uv() {
    local python
    # An environment of a supported Python is kept, also if another one would be chosen now.
    if [[ " $DEFAULT_PYTHON $OLDEST_PYTHON " != *" $(version_of .venv/bin/python) "* || ! -x .venv/bin/pip ]]; then
        python=$(find_python)
        "$python" -m venv --clear .venv
    fi
    [[ $(.venv/bin/uv --version 2>/dev/null) == "uv $UV_VERSION"* ]] && return
    .venv/bin/python -m pip install -qq --no-compile "uv==$UV_VERSION"
}

# install_into FOLDER ARGUMENT...: like `pip install`. uv links files from its cache, so each wheel is unpacked only once.
install_into() {
    local folder=$1
    shift
    require_uv
    .venv/bin/python scripts/uv_like_pip.py --python "$folder/bin/python" "$@"
}

# new_environment FOLDER [PYTHON]: create an empty environment, by default for the Python of .venv.
new_environment() { "${2:-.venv/bin/python}" -m venv --clear --without-pip "$1"; }

# stamp_of FILE...: name the state of the files from which an environment is made.
stamp_of() { cat "$@" | sha256sum | cut -c1-16; }

# make_environment FOLDER TORCHTITAN_VERSION EXTRA...
# An environment that is up to date and has these extras is left as it is.
# ON_PYTHON names a version of Python other than that of .venv.
make_environment() {
    local folder=$1 torchtitan=$2 torch=${TORCH_FOR[$2]} python=.venv/bin/python stamp extra missing=() precompiling=
    shift 2
    require_uv
    [[ -z ${ON_PYTHON:-} ]] || python=$(find_python "$ON_PYTHON")
    keep_or_create "$folder" "$python"
    stamp=$(stamp_of pyproject.toml "$CONSTRAINTS")-$torchtitan-$torch
    for extra in "$@"; do
        grep -qsx "$stamp $extra" "$folder/.made" || missing+=("$extra")
    done
    [[ ${#missing[@]} -eq 0 ]] && return
    echo "installing torchft-plus[$(IFS=,; echo "$*")], torchtitan $torchtitan and $torch into $folder"
    install_into "$folder" -c "$CONSTRAINTS" -e ".[$(IFS=,; echo "$*")]" "torchtitan==$torchtitan" "$torch"
    # The first import compiles on one core. The other prepares the tests, which also run if that fails.
    if [[ $folder == .venv && " $* " == *" dev "* ]]; then
        .venv/bin/python -W ignore scripts/precompile_tests.py &
        precompiling=$!
    fi
    "$folder/bin/python" -W ignore -c "import torchft_plus.scripting.preload, torchft_plus.titan.preload, torchtitan.models.llama3"
    [[ -z $precompiling ]] || wait "$precompiling" || true
    printf "$stamp %s\n" "$@" >>"$folder/.made"
}

# torchtitan needs other versions of datasets and huggingface_hub than the training frameworks do.
make_frameworks() {
    local folder=.venv-frameworks stamp pins=tests/constraints/frameworks.txt torch=${TORCH_FOR[0.2.2]}
    require_uv
    stamp=$(stamp_of pyproject.toml $pins .venv/pyvenv.cfg)-$torch
    grep -qsxF "$stamp" $folder/.made && return
    echo "installing the training frameworks into $folder"
    new_environment $folder
    install_into $folder -c $pins -e ".[transformers,lightning,trl,torchrl]" "$torch" \
        peft gymnasium deepspeed tensorboard webdataset torchdata pytest pytest-timeout pytest-xdist hypothesis
    # The tests only read OpenRLHF's source. It needs flash-attn and GPUs to run, and its wheels are for Python 3.12 and older.
    install_into $folder --no-deps -c $pins --python-version 3.12 openrlhf
    # litdata gets only what it imports. It also asks for torchvision, which would slow down every import of transformers.
    install_into $folder --no-deps -c $pins litdata boto3 botocore jmespath s3transfer
    # Accelerate imports boto3 in every process if it finds this metadata.
    rm -r "$(site_packages $folder)"/boto3-*.dist-info
    # Otherwise each test worker would compile these at the same time.
    $folder/bin/python -W ignore -c "import deepspeed, lightning, litdata, torchrl.trainers, trl.trainer.sft_trainer" >/dev/null
    echo "$stamp" >$folder/.made
}

# The frameworks with the torch of .venv, for which the fake CUDA is built. Both environments must exist.
join_frameworks_and_cuda() {
    local folder=.venv-frameworks-cuda
    keep_or_create $folder .venv/bin/python
    printf '%s\n' "$PWD" "$(site_packages .venv-frameworks)" "$(site_packages .venv)" >"$(site_packages $folder)/joined.pth"
    # These are parts of torch. It finds its backends, such as NCCL, in its metadata.
    rm -f "$(site_packages $folder)"/torch-*.dist-info
    ln -sf "$(site_packages .venv)"/{torchgen,functorch,torch-*.dist-info} "$(site_packages $folder)"
}
