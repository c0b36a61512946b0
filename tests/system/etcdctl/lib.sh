# Functions for the scripts in this directory. `etcdctl` is in PATH, and ETCDCTL_ENDPOINTS is the system under test.
set -u

# Timeout for the output of a command in the background.
SHOWN_WITHIN_SECONDS=20

# run COMMAND…: prints the command, its output, and its exit code if that is not 0.
run() {
    printf '$ %s\n' "$*"
    "$@" 2>&1
    local code=$?
    [ $code = 0 ] || echo "exit code $code"
}

# feed TEXT COMMAND…: the same, with TEXT as standard input.
feed() {
    local text=$1
    shift
    run "$@" < <(printf '%b' "$text")
}

# follow NAME COMMAND…: starts a command in the background.
follow() {
    local name=$1
    shift
    printf '$ %s &\n' "$*"
    : >"$WORK/$name"
    "$@" >"$WORK/$name" 2>&1 &
    printf '%s' $! >"$WORK/$name.pid"
}

# lines_of NAME: counts the lines that a command in the background has printed, without the log of the client.
lines_of() {
    grep -vc '^{"level"' "$WORK/$1"
}

# shown NAME LINES: waits until a command in the background has printed this many lines, which must be all that it has to print.
# If the number were too low, the command could be stopped before its last lines, so that is reported too.
shown() {
    local deadline=$((SECONDS + SHOWN_WITHIN_SECONDS))
    until [ "$(lines_of "$1")" -ge "$2" ]; do
        [ $SECONDS -lt $deadline ] || { echo "$1: fewer than $2 lines"; break; }
        sleep 0.05
    done
    [ "$(lines_of "$1")" -le "$2" ] || echo "$1: more than $2 lines"
}

# until_printed TEXT COMMAND…: repeats a command until its output contains TEXT.
until_printed() {
    local text=$1 deadline=$((SECONDS + SHOWN_WITHIN_SECONDS))
    shift
    until "$@" 2>/dev/null | grep -qF -- "$text"; do
        [ $SECONDS -lt $deadline ] || { echo "$*: never printed $text"; break; }
        sleep 0.05
    done
}

# stop NAME: terminates a command in the background, and prints its output.
stop() {
    kill -TERM "$(cat "$WORK/$1.pid")" 2>/dev/null
    wait "$(cat "$WORK/$1.pid")" 2>/dev/null
    printf 'stopped: %s\n' "$1"
    cat "$WORK/$1"
}
