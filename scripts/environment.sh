# Sourced by demo and test: virtual environments in the checkout, made once for each state of pyproject.toml.

export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_INPUT=1 PIP_ROOT_USER_ACTION=ignore
# Modules are compiled when they are first imported: pip would take minutes to compile all of torch.
unset PYTHONDONTWRITEBYTECODE
# The torch that each torchtitan is tested with. 0.3.0 needs 2.14 for pipeline parallelism.
declare -A TORCH_FOR=([0.3.0]=torch==2.14.1 [0.2.2]=torch==2.13.0)

find_python() {
    local candidate
    for candidate in "${PYTHON:-}" python3.11 python3.12 python3.13 python3; do
        if [[ -n $candidate ]] && "$candidate" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; then
            echo "$candidate"
            return
        fi
    done
    echo "Python 3.11 or newer is needed: install it, or name it by PYTHON=..." >&2
    return 1
}

# from_pyproject EXPRESSION: print a list from pyproject.toml, one item a line. `project` is its main table.
from_pyproject() {
    "$(find_python)" -c "import tomllib; project = tomllib.load(open('pyproject.toml', 'rb'))['project']; print(*$1, sep='\n')"
}

# make_environment FOLDER TORCHTITAN_VERSION EXTRA...
# An environment that is good already, with these extras or more, is left as it is.
make_environment() {
    local folder=$1 torchtitan=$2 torch=${TORCH_FOR[$2]} python stamp extra kept=()
    shift 2
    stamp=$(sha256sum pyproject.toml | cut -c1-16)-$torchtitan-$torch
    if [[ -x $folder/bin/python && -f $folder/.made && $(head -n 1 "$folder/.made") == "$stamp" ]]; then
        local missing=()
        for extra in "$@"; do
            grep -qx "$extra" "$folder/.made" || missing+=("$extra")
        done
        [[ ${#missing[@]} -eq 0 ]] && return
        mapfile -t kept < <(tail -n +2 "$folder/.made")
    else
        python=$(find_python)
        rm -rf "$folder"
        "$python" -m venv "$folder"
        echo "installing $torch into $folder"
        "$folder/bin/pip" install -qq --no-compile "$torch" # first: nothing that follows may choose another
    fi
    echo "installing torchft-plus[$(IFS=,; echo "$*")] and torchtitan $torchtitan into $folder"
    "$folder/bin/pip" install -qq --no-compile -e ".[$(IFS=,; echo "$*")]" "torchtitan==$torchtitan" "$torch"
    "$folder/bin/python" -W ignore -c "import torchft_plus.preload, torchft_plus.titan.preload, torchtitan.models.llama3"
    printf '%s\n' "$stamp" "${kept[@]}" "$@" >"$folder/.made"
}
