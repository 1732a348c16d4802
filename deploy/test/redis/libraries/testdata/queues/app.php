<?php
// A worker or producer of Laravel's queue.

require 'Illuminate/autoload.php';

use Illuminate\Queue\{Worker, WorkerOptions};

class FirstAttempt extends Exception {}

class Job
{
    public function fire($job, $data)
    {
        [$id, $kind] = $data;
        if ($kind === 'retried' && $job->attempts() === 1) {
            throw new FirstAttempt();
        }

        file_put_contents('completed', "$id\n", FILE_APPEND);
        $job->delete();
    }
}

class Handler extends Illuminate\Foundation\Exceptions\Handler
{
    public function report(Throwable $e)
    {
        if (!$e instanceof FirstAttempt) {
            echo $e->getMessage(), "\n";
        }
    }
}

$url = parse_url(getenv('REDIS_URL'));
$server = ['host' => $url['host'], 'port' => $url['port'], 'password' => $url['pass']];
$connection = ['driver' => 'redis', 'queue' => 'default', 'retry_after' => 90, 'block_for' => 2];

$app = new Illuminate\Foundation\Application(__DIR__);
$app->instance('config', new Illuminate\Config\Repository([
    'database' => ['redis' => ['client' => 'phpredis', 'default' => $server]],
    'queue' => ['default' => 'redis', 'connections' => ['redis' => $connection]],
]));
$app->register(Illuminate\Redis\RedisServiceProvider::class);
$app->register(Illuminate\Queue\QueueServiceProvider::class);
$queue = $app['queue'];

if ($argv[1] === 'work') {
    $worker = new Worker($queue, $app['events'], new Handler($app), fn () => false);
    exit($worker->daemon('redis', 'default', new WorkerOptions(backoff: 1, timeout: 0, sleep: 0, maxTries: 3)));
}

while ($data = fscanf(STDIN, '%s %s')) {
    try {
        $data[1] === 'delayed' ? $queue->later(1, 'Job', $data) : $queue->push('Job', $data);
        echo "ok\n";
    } catch (Throwable $e) {
        echo json_encode($e->getMessage()), "\n";
    }
}
