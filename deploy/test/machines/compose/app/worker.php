<?php
// Runs each job at least once.
require 'connect.php';

$stopping = false;
pcntl_signal(SIGTERM, function () use (&$stopping) {
    $stopping = true;
});

// Recover the jobs of a worker that crashed.
foreach ($redis->lRange('started', 0, -1) as $job) {
    $redis->lPush('jobs', $job);
}

while (!$stopping) {
    $job = $redis->brpoplpush('jobs', 'started', 1);
    if ($job) {
        $redis->sAdd('done', $job);
        $redis->lRem('started', $job, 0);
    }
    pcntl_signal_dispatch();
}

// Like a worker that finishes a long job, it still needs Redis after Docker has signaled all containers.
sleep(3);
$redis->incr('clean-stops');
