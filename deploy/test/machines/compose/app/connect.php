<?php
// PHP reports a session that it could not save only with a warning.
set_error_handler(fn ($level, $message) => throw new ErrorException($message));

$redis = new Redis();
$redis->connect(getenv('REDIS_HOST'));
if (getenv('REDIS_PASSWORD')) {
    $redis->auth(getenv('REDIS_PASSWORD'));
}
