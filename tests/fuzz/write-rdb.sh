#!/bin/bash
# Saves a snapshot with every type and encoding that a server supports, for the tests of `annulus import`.
# Usage: write-rdb.sh DIRECTORY_WITH_REDIS_SERVER OUTPUT.rdb
set -eu
bin=$1 dir=$(mktemp -d)
"$bin/redis-server" --port 0 --unixsocket "$dir/socket" --dir "$dir" --save '' --databases 20 \
    --maxmemory-policy allkeys-lfu --hash-max-listpack-value 20000 --logfile "$dir/log" &
trap 'kill $!; wait; rm -r "$dir"' EXIT
until "$bin/redis-cli" -s "$dir/socket" ping >/dev/null 2>&1; do sleep 0.1; done
repeat() { head -c "$1" /dev/zero | tr '\0' x; }
# 4102444800000 is 2100-01-01. Commands that the server lacks print an error.
"$bin/redis-cli" -s "$dir/socket" <<END | grep ERR || true
SET plain hello
SET empty ""
SET "\xff\x00\n" "\x00\xfe\r\n"
MSET int8 -128 int16 -32768 int32 2147483647 int64 -9223372036854775808 7 007
SET compressed $(repeat 1000)abcabcabc
SET large $(repeat 100000)
SET $(repeat 5000) long-key
SET "" empty-key
SET hash-prefix "\x9d\x4e\xf1\x27\xb8\x03\x6c\xda\x51\xee\x90\x7a\x3b\xc5\x18\xf6"
SET expiring v PXAT 4102444800000
HSET packed a 127 b -4096 c 32767 d -8388608 e 2147483647 f -9223372036854775808 "" "" 5 text
HSET packed-long a $(repeat 64) b $(repeat 4096) c $(repeat 16378)
PEXPIREAT packed 4102444800000
HSET packed-ttl a 1 b 2
HPEXPIREAT packed-ttl 4102444800000 FIELDS 1 a
CONFIG SET hash-max-listpack-entries 0
HSET table a 1 "\xff" "\x00"
HSET table-ttl a 1 b 2 c 3
HPEXPIREAT table-ttl 4102444800000 FIELDS 1 a
HPEXPIREAT table-ttl 4102444800007 FIELDS 1 c
RPUSH list a 1 $(repeat 9000)
SADD set:int 1 2
SADD set:packed a b
SADD set:table $(repeat 100)
ZADD zset:packed 1.5 a
ZADD zset:table inf $(repeat 100)
XADD stream 1-1 f v
XADD stream 2-1 f v
XADD stream IDMP producer message * f v
XGROUP CREATE stream group 0
XREADGROUP GROUP group consumer COUNT 2 STREAMS stream >
XNACK stream group FAIL IDS 1 1-1
ARSET array 0 short 5 1.5 a-longer-element
ARINSERT array x
VADD vectorset VALUES 2 1 2 element
FUNCTION LOAD "#!lua name=library\nredis.register_function('f', function() return 1 end)"
SELECT 15
SET plain fifteen
SELECT 16
SET plain sixteen
SELECT 0
SET expired v PX 500
SAVE
END
cp "$dir/dump.rdb" "$2"
