#!/usr/bin/env bash
# Writes what `tests/processes/released.rs` opens, with a released program:
#   tests/released/make.sh PROGRAM OUT
# OUT/data.tar.zst   data directories as a crash leaves them: one/ of a single node, first/ of one that has
#                    become the first member of a cluster since, three/node-1 to 3 of a cluster
# OUT/DIR.jsonl      every key: namespace, name, and for each value its bytes, version and expiry
# Needs python3 and zstd. The members' addresses are in the data, so each is a loopback address of its own.
set -euo pipefail
program=$(realpath "$1"); out=$(realpath -m "$2"); mkdir -p "$out"
work=$(mktemp -d); pids=()
trap 'for pid in "${pids[@]}"; do kill -9 "$pid" 2>/dev/null || true; done; rm -rf "$work"' EXIT

serve() { # DIRECTORY HOST [OPTION..]
    local dir=$1 host=$2; shift 2
    mkdir -p "$(dirname "$work/$dir")"
    "$program" serve --data-dir "$work/$dir" --listen "$host:7301" --peer-listen "$host:7302" --admin-listen off \
        --shards 1 --partition-bits 4 --memory 256MiB --disk-reserve 4MiB \
        --segment-size 256KiB --memtable-size 256KiB --table-size 256KiB "$@" \
        >"$work/$dir.out" 2>"$work/$dir.err" &
    pids+=($!)
    for _ in $(seq 100); do grep -q '^annulus ready' "$work/$dir.out" && return; sleep 0.1; done
    cat "$work/$dir.err"; exit 1
}
stop() { kill "-$1" "${pids[-1]}"; wait "${pids[-1]}" 2>/dev/null || true; unset 'pids[-1]'; }

cat >"$work/keys.py" <<'PY'
"""keys.py write|note PROGRAM HOST FILE [SUFFIX]: writes keys of all namespaces, or notes what they hold."""
import base64, datetime, json, random, subprocess, sys

what, program, host, file = sys.argv[1:5]
suffix = sys.argv[5] if len(sys.argv) > 5 else ''
NAMESPACES = ['default', 'packed', 'carts', 'locks']
EPOCH = datetime.datetime(2024, 1, 1, tzinfo=datetime.timezone.utc)

def run(*words, stdin=b'', codes=(0,)):
    words = [program, *words, '--addr', host + ':7301', '--timeout', '20s']
    ran = subprocess.run(words, input=stdin, capture_output=True)
    assert ran.returncode in codes, (words, ran)
    return ran.stdout

def names():
    return [f'{i:02}{suffix}' + ('é' if i % 7 == 0 else '') for i in range(40)]

if what == 'write':
    chance = random.Random(1)
    for namespace in NAMESPACES:
        for i, name in enumerate(names()):
            # Every third begins like a header of some kind; one is longer than a block, one is empty.
            value = bytes([i % 18]) + chance.randbytes(30) if i % 3 else f'value {i} '.encode() * (i % 9)
            value = chance.randbytes(1_000) * 70 if i == 20 and namespace != 'packed' else value
            life = ['--ttl', '20000d'] if i % 5 == 0 else []
            run('put', name, '-', '--ns', namespace, *life, stdin=value)
            if i % 8 == 3:
                run('del', name, '--ns', namespace)
            if i % 8 == 4:  # In `carts` these two are siblings.
                run('put', name, f'second {i}', '--ns', namespace)
else:
    with open(file, 'a') as notes:
        for namespace in NAMESPACES:
            for name in names():
                read = json.loads(run('get', name, '--ns', namespace, '--json', codes=(0, 1)))
                values = []
                for value in read['values']:
                    expiry = value['expires_at'] and datetime.datetime.fromisoformat(value['expires_at'])
                    expiry_ms = expiry and (expiry - EPOCH) // datetime.timedelta(milliseconds=1)
                    values.append([value['value_base64'], value['version'], expiry_ms or 0])
                notes.write(json.dumps({'namespace': namespace, 'key': name, 'values': sorted(values)}) + '\n')
PY
keys() { python3 "$work/keys.py" "$1" "$program" "$2" "$out/$3.jsonl" "${4-}"; }
namespaces() { # HOST COPIES
    "$program" ns create carts --mode siblings --n "$2" --addr "$1:7301" >/dev/null
    "$program" ns create packed --compression zstd --n "$2" --addr "$1:7301" >/dev/null
    "$program" ns create locks --mode linearizable --n "$2" --addr "$1:7301" >/dev/null
}
rm -f "$out"/*.jsonl

serve one 127.77.0.4
namespaces 127.77.0.4 3
keys write 127.77.0.4 one; keys note 127.77.0.4 one
stop 9
serve first 127.77.0.5
namespaces 127.77.0.5 3
keys write 127.77.0.5 first; keys note 127.77.0.5 first
stop TERM
serve first 127.77.0.5 --join 127.77.0.5:7302
sleep 3
keys write 127.77.0.5 first -later; keys note 127.77.0.5 first -later
stop 9
all=127.77.0.1:7302,127.77.0.2:7302,127.77.0.3:7302
for node in 1 2 3; do serve "three/node-$node" "127.77.0.$node" --join "$all"; done
sleep 3
namespaces 127.77.0.1 3
sleep 3
keys write 127.77.0.1 three; keys note 127.77.0.2 three
for _ in 1 2 3; do stop 9; done

tar -C "$work" --sparse --owner=0 --group=0 -cf - one first three/node-1 three/node-2 three/node-3 |
    zstd -19 -q -f -o "$out/data.tar.zst"
zstd -19 -q --rm -f "$out"/*.jsonl
ls -la "$out"
