# shellcheck shell=bash
# Runs the steps of tests/run and reports on them. The caller sets TARGET, and `servers` to the servers' directory.

fail() { # fail MESSAGE [HELP...]
    printf '\nerror: %s\n' "$1" >&2
    [ $# -lt 2 ] || printf '  help: %s\n' "${@:2}" >&2
    exit 1
}
show() { # show COMMAND...: prints the command, then runs it
    printf '$ %s\n' "$*"
    "$@"
}
concurrently() { # concurrently FUNCTION...: fails if any of them fails
    local function pid pids=() status=0
    for function in "$@"; do
        "$function" &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do
        wait "$pid" || status=$?
    done
    return "$status"
}

work=$(mktemp -d "${TMPDIR:-/tmp}/inbox-tests.XXXXXX")
mkdir "$work/logs"
job='' rows=()

duration() { printf '%d:%02d' $(($1 / 60)) $(($1 % 60)); }
# Counts the whole machine, because the servers do much of the work and are not children of a step.
cpu_seconds() { awk -v ticks="$(getconf CLK_TCK)" '/^cpu / { print int(($2 + $3 + $4 + $7 + $8) / ticks) }' /proc/stat; }
cpu_at_start=$(cpu_seconds)
row() { printf '%-32s %-7s %7s %7s\n' "$@"; }
clear_line() { [ ! -t 1 ] || printf '\r\033[K'; }

end_job() { # ends the step's process group; servers have sessions of their own
    if [ -n "$job" ] && kill -TERM -- "-$job" 2>/dev/null; then
        for _ in {1..150}; do
            kill -0 -- "-$job" 2>/dev/null || break
            sleep 0.1
        done
        kill -KILL -- "-$job" 2>/dev/null || true
    fi
    job=''
}
show_progress() { # show_progress LOG: shows its last line until the job ends, in place on a terminal and otherwise once a minute
    local begin=$SECONDS next=$SECONDS line
    [ -t 1 ] || next=$((SECONDS + 60))
    while kill -0 "$job" 2>/dev/null; do
        sleep 0.2
        [ "$SECONDS" -gt "$next" ] || continue
        line="    $(duration $((SECONDS - begin)))  $(tail -n 1 "$1" | tr -s ' \r' ' ')"
        if [ -t 1 ]; then
            next=$SECONDS
            printf '\r\033[K%s' "${line:0:$(($(tput cols 2>/dev/null || echo 80) - 1))}"
        else
            next=$((next + 60))
            echo "${line:0:120}"
        fi
    done
    clear_line
}

step() { # step [--live] NAME COMMAND...: runs the command with its output in a log; --live also prints the output
    local live=0
    if [ "$1" = --live ]; then
        live=1
        shift
    fi
    local name=$1 log="$work/logs/${1//[^a-z0-9]/-}.log" begin=$SECONDS cpu status=0 result=ok
    shift
    cpu=$(cpu_seconds)
    printf '==> %s\n' "$name"
    # A process group of its own lets an interrupt end everything that the step started.
    set -m
    if [ "$live" = 1 ]; then ("$@" 2>&1 | tee "$log") & else "$@" >"$log" 2>&1 & fi
    job=$!
    set +m
    [ "$live" = 1 ] || show_progress "$log"
    wait "$job" || status=$? result=FAILED
    end_job
    rows+=("$(row "$name" "$result" "$(duration $((SECONDS - begin)))" "$(duration $(($(cpu_seconds) - cpu)))")")
    if [ "$status" != 0 ]; then
        [ "$live" = 1 ] || failure_output "$log" | tail -n 300
        summary
        keep_logs
        fail "step '$name' failed with status $status" "the logs of the steps and the servers are in $TARGET/test-failure"
    fi
    printf '    ok, %s\n' "$(duration $((SECONDS - begin)))"
}
failure_output() { grep -vE '^ +(PASS|SLOW|Compiling|Checking|Downloaded) |^test .* ok$' "$1" || true; }
keep_logs() {
    local kept="$TARGET/test-failure" log
    rm -rf "$kept"
    mkdir -p "$kept"
    cp "$work"/logs/*.log "$kept/"
    # shellcheck disable=SC2154 # set by the caller
    for log in "${servers:-$work}"/*/log "$work"/*/*/log; do
        [ ! -f "$log" ] || cp "$log" "$kept/$(tr / - <<<"${log#"${log%/*/*/log}/"}")"
    done
}

summary() {
    echo
    most_expensive_tests
    flaky_tests
    row step result 'min:s' CPU
    printf '%s\n' "${rows[@]}"
    row total '' "$(duration "$SECONDS")" "$(duration $(($(cpu_seconds) - cpu_at_start)))"
    printf '\n%s\n' "$(test_count)"
}
most_expensive_tests() { # reads the lines of tests/cpu-time: "USER SYSTEM PROGRAM TEST"
    [ -s "$work/cpu" ] || return 0
    echo "The tests that used the most CPU, without their servers. CONTRIBUTING.md has the budget for a new one."
    LC_ALL=C awk '/^[0-9]/ { gsub(",", "."); print $1 + $2, $3, $4 }' "$work/cpu" | LC_ALL=C sort -rn |
        LC_ALL=C awk '!seen[$2, $3]++ && shown++ < 15 { printf "%7.1f s  %s %s\n", $1, $2, $3 }'
    echo
}
flaky_tests() { # prints the failed attempt of each test that passed on its retry
    local log
    for log in "$work"/logs/*.log; do
        grep -q '^ *FLAKY ' "$log" || continue
        echo "warning: flaky tests in $(basename "$log" .log). Each failed once and passed on its retry:"
        failure_output "$log" | sed -n '/^ *TRY 1 /,$p' | head -n 100
        echo
    done
}
test_count() { # adds up the result lines of nextest and of cargo
    awk '
        /^ *Summary \[|^test result:/ {
            for (i = 2; i <= NF; i++) {
                if ($i ~ /^passed/) passed += $(i - 1)
                if ($i ~ /^(failed|timed)/) failed += $(i - 1)
            }
        }
        END { printf "%d passed, %d failed\n", passed, failed }' "$work"/logs/*.log
}
