# Sourced by scripts/test: ends a run with one line that says what was tested, and with what result.

# Print the commit, and a mark unless the files are exactly those of that commit.
source_version() {
    local commit
    commit=$(git rev-parse --short=12 HEAD 2>/dev/null) || commit=unknown
    [[ -z $(git status --porcelain 2>/dev/null) ]] && echo "$commit" || echo "$commit with uncommitted changes"
}

# report_at_exit ARGUMENT...: print that line however the run ends. It has passed only if it calls all_passed.
report_at_exit() {
    run_name="scripts/test $*"
    run_version=$(source_version)
    run_result=FAILED
    trap 'kill $(jobs -p) 2>/dev/null || true; print_result' EXIT
}

all_passed() { run_result=passed; }

print_result() {
    [[ $(source_version) == "$run_version" ]] || run_version+=" (changed during the run)"
    echo "$run_name: commit $run_version, seed ${TEST_SEED:-fixed}: $run_result after $(((SECONDS + 59) / 60)) min"
}
