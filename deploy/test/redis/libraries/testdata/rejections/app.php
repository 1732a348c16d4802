<?php
// Evaluates its argument as a call of phpredis, and prints the exception or the result.

$url = parse_url(getenv('REDIS_URL'));
$redis = new Redis();
$redis->connect($url['host'], $url['port']);
$redis->auth($url['pass']);

try {
    echo 'returned: ' . json_encode(eval("return \$redis->$argv[1];"));
} catch (RedisException $e) {
    echo 'rejected: ' . $e->getMessage();
}
