<?php
// A worker or producer of Laravel's queue.

require 'Illuminate/autoload.php';

use Illuminate\Queue\{Worker, WorkerOptions};

class PlannedFailure extends Exception {}

function payloadOf($id, $kind)
{
    return str_starts_with($kind, 'large-') ? $id . str_repeat('abcdefghij', 500_000) : null;
}

class Job
{
    public function fire($job, $data)
    {
        [$id, $kind, $payload] = $data;
        if ($payload !== payloadOf($id, $kind)) {
            throw new Exception('wrong payload');
        }
        if ($kind === 'large-dead' || (str_ends_with($kind, 'retried') && $job->attempts() === 1)) {
            throw new PlannedFailure();
        }

        file_put_contents('completed', "$id\n", FILE_APPEND);
        $job->delete();
    }

    public function failed($data, $e)
    {
        [$id, $kind] = $data;
        if ($kind === 'large-dead' && $e instanceof PlannedFailure) {
            file_put_contents('completed', "$id\n", FILE_APPEND);
        }
    }
}

class Handler extends Illuminate\Foundation\Exceptions\Handler
{
    public function report(Throwable $e)
    {
        if (!$e instanceof PlannedFailure) {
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
    $data[] = payloadOf(...$data);
    $isDelayed = $data[1] === 'delayed' || str_starts_with($data[1], 'large-');
    try {
        $isDelayed ? $queue->later(1, 'Job', $data) : $queue->push('Job', $data);
        echo "ok\n";
    } catch (Throwable $e) {
        echo json_encode($e->getMessage()), "\n";
    }
}
