# shellcheck shell=bash
# How tests/run runs its steps and reports on them. It sets TARGET, and `servers` to the folder of the servers.

STEP_LIMIT=${TEST_STEP_LIMIT:-2400}

fail() {
    printf '\nerror: %s\n' "$1" >&2
    [ $# -lt 2 ] || printf '  help: %s\n' "${@:2}" >&2
    exit 1
}
show() { # show COMMAND...: prints it, then runs it
    printf '$ %s\n' "$*"
    "$@"
}

terminal=0
[ ! -t 1 ] || terminal=1
if [ "$terminal" = 1 ] && [ -z "${NO_COLOR:-}" ]; then export CARGO_TERM_COLOR=${CARGO_TERM_COLOR:-always}; fi

work=$(mktemp -d "${TMPDIR:-/tmp}/inbox-tests.XXXXXX")
mkdir "$work/logs"

stood_still=$work/stood-still # a line for each time
touch "$stood_still" "$work/repeated"
LONG_STILL=5 # seconds

watch_the_machine() { # notes when it did nothing, or wrote nothing to its disk, for long
    local begin=$SECONDS
    while sleep 1 && dd if=/dev/zero of="$work/written" bs=1 count=1 conv=fsync status=none; do
        [ $((SECONDS - begin)) -lt "$LONG_STILL" ] ||
            printf '%s: the machine stood still for %d s\n' "$(date +%T)" $((SECONDS - begin)) | tee -a "$stood_still"
        begin=$SECONDS
    done
}
times_stood_still() { wc -l <"$stood_still"; }

done_names=() done_results=() done_times=()
job='' started_at=$SECONDS

duration() { if [ "$1" -lt 60 ]; then echo "$1 s"; else printf '%d min %02d s' $(($1 / 60)) $(($1 % 60)); fi; }
clear_line() { [ "$terminal" = 0 ] || printf '\r\033[K'; }

end_job() { # the step's processes and whatever they started; servers are in sessions of their own
    if [ -n "$job" ] && kill -TERM -- "-$job" 2>/dev/null; then
        for _ in {1..50}; do
            kill -0 -- "-$job" 2>/dev/null || break
            sleep 0.1
        done
        kill -KILL -- "-$job" 2>/dev/null || true
    fi
    job=''
}
print_new() { # print_new LOG: what was added since the last call
    local size
    size=$(stat -c %s "$1")
    [ "$size" -le "$printed" ] || tail -c "+$((printed + 1))" "$1" | head -c "$((size - printed))"
    printed=$size
}
tick() { # tick NAME LOG SECONDS: one line on a terminal that shows the step is alive
    local last width
    width=$(($(tput cols 2>/dev/null || echo 80) - 30))
    last=$(tail -c 2000 "$2" | tr '\r' '\n' | sed 's/\x1b\[[0-9;]*[A-Za-z]//g' | grep . | tail -n 1 || true)
    printf '\r\033[K    %s  %s' "$(duration "$3")" "${last:0:$width}"
}

# step [--live] NAME COMMAND...: runs it, its output in a log and, when --live, on the screen too
step() {
    local live=0
    if [ "$1" = --live ]; then
        live=1
        shift
    fi
    local name=$1 log="$work/logs/${1//[^a-z0-9]/-}.log" begin=$SECONDS status=0 printed=0 late=0
    shift
    printf '==> %s\n' "$name"
    : >"$log"
    # A process group of its own: an interrupt ends all of it, and what a test left behind can be found.
    set -m
    "$@" >"$log" 2>&1 &
    job=$!
    set +m
    while kill -0 "$job" 2>/dev/null; do
        sleep 0.2
        if [ "$live" = 1 ]; then print_new "$log"; elif [ "$terminal" = 1 ]; then tick "$name" "$log" $((SECONDS - begin)); fi
        if [ $((SECONDS - begin)) -gt "$STEP_LIMIT" ]; then
            late=1
            break
        fi
    done
    if [ "$late" = 1 ]; then
        status=124
        end_job
        cat "$work"/running.* >>"$log" 2>/dev/null || true # shows which tests hang
    else
        wait "$job" || status=$?
    fi
    if [ "$live" = 1 ]; then print_new "$log"; else clear_line; fi
    if [ -n "$job" ] && kill -0 -- "-$job" 2>/dev/null; then
        echo "    warning: processes were left behind; ending them"
        end_job
    fi
    job=''
    done_names+=("$name")
    done_times+=($((SECONDS - begin)))
    if [ "$status" = 0 ]; then
        done_results+=(ok)
        printf '    ok, %s\n' "$(duration $((SECONDS - begin)))"
        return
    fi
    done_results+=(FAILED)
    report_failure "$@"
}
failed_tests() { # failed_tests LOG: what each of them said, the beginning of it
    awk '
        /^---- .* stdout ----$/ { left = 10 }
        /^stack backtrace:$|^failures:$/ { left = 0 }
        NF && left-- > 0' "$1"
}
report_failure() { # report_failure COMMAND...: of the step that called it
    local kept="$TARGET/test-failure" server help=()
    rm -rf "$kept"
    mkdir -p "$kept"
    cp "$log" "$kept/"
    for server in "$servers"/*/log; do
        [ ! -e "$server" ] || cp "$server" "$kept/server-$(basename "$(dirname "$server")").log"
    done
    if [ "$live" = 1 ]; then
        failed_tests "$log" | head -n 100 | sed 's/^/    /' || true
        grep -E '^test .* FAILED$|^error(\[|:)' "$log" | sort -u | head -n 50 | sed 's/^/    /' || true
    else
        tail -n 60 "$log"
    fi
    summary
    local what="step '$name' failed with status $status"
    [ "$late" = 0 ] || what="step '$name' was not done after $(duration "$STEP_LIMIT")"
    help+=("its whole output is $kept/$(basename "$log"), the servers' logs are beside it")
    declare -F "$1" >/dev/null || help+=("the command was: $*")
    fail "$what" "${help[@]}"
}
summary() {
    local i
    printf '\n'
    for i in "${!done_names[@]}"; do
        printf '%-32s %-7s %12s\n' "${done_names[i]}" "${done_results[i]}" "$(duration "${done_times[i]}")"
    done
    printf '%-32s %-7s %12s\n' total '' "$(duration $((SECONDS - started_at)))"
    cat "$stood_still" "$work/repeated"
    printf '\n%s\n' "$(test_count)"
}
test_count() { # the sum of cargo's own result lines
    cat "$work"/logs/*.log | awk '
        /^test result:/ {
            for (i = 2; i <= NF; i++) {
                if ($i == "passed;") passed += $(i - 1)
                if ($i == "failed;") failed += $(i - 1)
                if ($i == "ignored;") ignored += $(i - 1)
            }
        }
        END { printf "%d passed, %d failed, %d skipped\n", passed, failed, ignored }'
}

beside() { # beside 'COMMAND ARGS'...: at the same time; fails when one has failed
    local command pid pids=() status=0
    for command in "$@"; do
        $command &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do
        wait "$pid" || status=$?
    done
    return "$status"
}

# run_tests COMMAND...: prints its output in one piece. A machine that stands still ends every wait at once, so what
# fails meanwhile runs once more.
run_tests() {
    local log before status=0
    log=$(mktemp "$work/running.XXXXXX") before=$(times_stood_still)
    show "$@" >"$log" 2>&1 || status=$?
    if [ "$status" != 0 ] && [ "$(times_stood_still)" -gt "$before" ]; then
        echo "failed while the machine stood still, and ran once more: $*" | tee -a "$work/repeated"
        status=0
        show "$@" >"$log" 2>&1 || status=$?
    fi
    flock "$work/logs" cat "$log"
    rm "$log"
    return "$status"
}
