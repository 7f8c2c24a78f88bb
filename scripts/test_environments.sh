# Sourced by scripts/test, after environment.sh: the environments that only --ci and --long need, and the tests' hooks in all.

# in_front_of FOLDER OTHER: let the environment in FOLDER also see the packages of OTHER, after its own.
in_front_of() { echo "import site; site.addsitedir('$(site_packages "$2")')" >"$(site_packages "$1")/shared.pth"; }

# make_layer FOLDER OTHER PINS: put the packages that the file PINS lists in front of those of the environment OTHER.
make_layer() {
    local folder=$1 other=$2 pins=$3 stamp
    stamp=$(stamp_of "$pins" "$other/pyvenv.cfg")
    grep -qsxF "$stamp" "$folder/.made" && return
    echo "installing $pins into $folder"
    new_environment "$folder" "$other/bin/python"
    install_into "$folder" --no-deps -r "$pins"
    in_front_of "$folder" "$other"
    echo "$stamp" >"$folder/.made"
}

# torchtitan 0.3 needs a torch of its own anyway, so its environment also stands for the oldest Python.
make_other_titans() {
    make_environment .venv-022 0.2.2 titan02 dev
    ON_PYTHON=$OLDEST_PYTHON make_environment .venv-030 0.3.0 titan03 dev
    # Their Float8 layers are torchao's.
    install_into .venv-022 -c "$CONSTRAINTS" torchao
    install_into .venv-030 -c "$CONSTRAINTS" torchao
    make_layer .venv-050 .venv tests/constraints/titan05.txt
    # 0.5 runs without attn-gym, but not with the older one in .venv.
    echo 'raise ModuleNotFoundError("No module named attn_gym", name="attn_gym")' >"$(site_packages .venv-050)/attn_gym.py"
}

# The newest Python has no torchtitan, because torchtitan's dependency grain is not built for it.
make_newest_python() {
    local folder=.venv-newest torch=${TORCH_FOR[$TITAN]} python stamp
    python=$(find_python $NEWEST_PYTHON)
    stamp=$(stamp_of pyproject.toml "$CONSTRAINTS")-$NEWEST_PYTHON-$torch
    grep -qsxF "$stamp" $folder/.made && return
    echo "installing torchft-plus and $torch for Python $NEWEST_PYTHON into $folder"
    new_environment $folder "$python"
    install_into $folder -c "$CONSTRAINTS" -e . "$torch" torchdata pytest pytest-timeout pytest-xdist hypothesis trustme
    echo "$stamp" >$folder/.made
}

# Monarch is kept apart, because it has no build for the Python of .venv, and also installs packages named tests and examples.
make_monarch() {
    ON_PYTHON=$OLDEST_PYTHON make_environment .venv-monarch "$TITAN" titan
    install_into .venv-monarch -c "$CONSTRAINTS" -r tests/constraints/monarch.txt pytest
    # The SLURM cluster's user cannot store bytecode here, and would compile Monarch in each process.
    .venv-monarch/bin/python -m compileall -qq "$(site_packages .venv-monarch)/monarch"
}

# It shares the torch of .venv-lowest, which scripts/test-packaging makes and which has torchft's release.
make_torchft_nightly() { make_layer .venv-torchft-nightly .venv-lowest tests/constraints/torchft-nightly.txt; }

make_oldest_frameworks() { make_layer .venv-frameworks-oldest .venv-frameworks tests/constraints/frameworks-oldest.txt; }

# SkyPilot needs older versions of some of our dependencies. It installs itself on its nodes with uv.
make_skypilot() {
    local folder=.venv-skypilot stamp pins=tests/constraints/skypilot.txt
    stamp=$(stamp_of $pins .venv/pyvenv.cfg)
    grep -qsxF "$stamp" $folder/.made && return
    echo "installing SkyPilot into $folder"
    new_environment $folder
    install_into $folder -c $pins "skypilot[slurm]" uv pip
    echo "$stamp" >$folder/.made
}

# The oldest torch that we support, and the oldest that a torchtitan runs on, in front of the packages of .venv-022.
# They share their CUDA libraries.
make_oldest_torches() {
    local version folder
    for version in 2.9.1 2.10.0; do
        folder=.venv-torch-$version
        keep_or_create $folder .venv-022/bin/python
        [[ -e $folder/.made ]] && continue
        echo "installing torch==$version into $folder"
        install_into $folder -c "$CONSTRAINTS" torch==$version
        in_front_of $folder .venv-022
        touch $folder/.made
    done
}

# Let every process that a test starts in these environments count its work, and refuse outside addresses.
# See tests/work_counter.py and tests/network_guard.py.
watch_environments() {
    local packages
    for packages in .venv*/lib/python*/site-packages; do
        [[ -e $packages/../../../pyvenv.cfg ]] || continue
        ln -sf "$PWD"/tests/{work_counter,network_guard}.py "$packages"
        echo 'import os; "TEST_WORK_LOG" in os.environ and __import__("work_counter").watch()' >"$packages/work_counter.pth"
        echo 'import os; "TEST_NETWORK_LOG" in os.environ and __import__("network_guard").install()' >"$packages/network_guard.pth"
    done
}
