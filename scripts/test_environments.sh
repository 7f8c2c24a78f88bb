# Sourced by scripts/test, after environment.sh: the environments that only --ci and --long need.

# in_front_of FOLDER OTHER: let the environment in FOLDER also see the packages of OTHER, after its own.
in_front_of() { echo "import site; site.addsitedir('$(site_packages "$2")')" >"$(site_packages "$1")/shared.pth"; }

# make_layer FOLDER OTHER: create an empty environment in front of OTHER.
make_layer() {
    "$2/bin/python" -m venv --clear --without-pip "$1"
    in_front_of "$1" "$2"
}

# torchtitan 0.3 needs a torch of its own anyway, so its environment also stands for the newer Pythons.
make_other_titans() {
    share_oldest_torch .venv-022
    make_environment .venv-022 0.2.2 titan02 dev
    [[ -d .venv-030/lib/python3.13 ]] || rm -rf .venv-030
    PYTHON=$PYTHON_3_13 make_environment .venv-030 0.3.0 titan03 dev
    make_titan_0_5
}

require_python_3_13() {
    PYTHON_3_13=${PYTHON_3_13:-python3.13}
    [[ $("$PYTHON_3_13" --version 2>/dev/null) == "Python 3.13."* ]] && return
    echo "this run also needs Python 3.13: install it, or name it by PYTHON_3_13=..." >&2
    return 1
}

make_titan_0_5() {
    local folder=.venv-050 stamp pins=tests/constraints-titan05.txt
    stamp=$(cat "$CONSTRAINTS" $pins | sha256sum)
    grep -qsxF "$stamp" $folder/.made && return
    echo "installing torchtitan 0.5 into $folder"
    make_layer $folder .venv
    $folder/bin/python -m pip install -qq --no-compile --no-deps -r $pins
    # It runs without attn-gym, but not with the older one in .venv.
    echo 'raise ModuleNotFoundError("No module named attn_gym", name="attn_gym")' >"$(site_packages $folder)/attn_gym.py"
    echo "$stamp" >$folder/.made
}

# Monarch in front of the packages of .venv. It is kept apart, because it also installs packages named tests and examples.
make_monarch() {
    local folder=.venv-monarch stamp pins=tests/constraints-monarch.txt
    stamp=$(cat pyproject.toml "$CONSTRAINTS" $pins | sha256sum)
    grep -qsxF "$stamp" $folder/.made && return
    echo "installing Monarch into $folder"
    make_layer $folder .venv
    $folder/bin/python -m pip install -qq --no-compile -c "$CONSTRAINTS" -c $pins \
        $(from_pyproject "project['optional-dependencies']['monarch']")
    echo "$stamp" >$folder/.made
}

# SkyPilot needs older versions of some of our dependencies. It installs itself on its nodes with uv.
make_skypilot() {
    local folder=.venv-skypilot stamp pins=tests/constraints-skypilot.txt
    stamp=$(sha256sum <$pins)
    grep -qsxF "$stamp" $folder/.made && return
    echo "installing SkyPilot into $folder"
    "$(find_python)" -m venv --clear $folder
    $folder/bin/pip install -qq --no-compile -c $pins "skypilot[slurm]" uv
    echo "$stamp" >$folder/.made
}

# A few older packages in front of those of .venv-frameworks.
make_oldest_frameworks() {
    local folder=.venv-frameworks-oldest stamp pins=tests/constraints-frameworks-oldest.txt
    stamp=$(cat $pins .venv-frameworks/.made | sha256sum)
    grep -qsxF "$stamp" $folder/.made && return
    echo "installing the oldest training frameworks into $folder"
    "$(find_python)" -m venv --clear --without-pip $folder
    .venv-frameworks/bin/pip --python $folder/bin/python install -qq --no-compile --no-deps -r $pins -e .
    printf '%s\n' "$(site_packages .venv-frameworks)" "$(site_packages .venv-oldest-torch)" >"$(site_packages $folder)/newest.pth"
    echo "$stamp" >$folder/.made
}

# Older versions of torch in front of torchtitan 0.2.2 and of the frameworks. Those environments must exist.
make_older_torches() {
    [[ -e .venv-torch210/.made ]] && return
    require_disk 16
    install_torch .venv-torch29 torch==2.9.1
    in_front_of .venv-torch29 .venv-022
    install_torch .venv-torch212 torch==2.12.1
    in_front_of .venv-torch212 .venv-022
    make_layer .venv-torch29-frameworks .venv-frameworks
    # Python reads these files in the order of their names.
    site_packages .venv-torch29 >"$(site_packages .venv-torch29-frameworks)/older.pth"
    # 2.10 can use the CUDA libraries of 2.9.
    make_layer .venv-torch210 .venv-022
    .venv-torch210/bin/python -m pip install -qq --no-compile --no-deps --ignore-installed torch==2.10.0
    ln -s "$(site_packages .venv-torch29)/nvidia" "$(site_packages .venv-torch210)/nvidia"
    touch .venv-torch210/.made
}
