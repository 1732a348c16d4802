<?php
// A worker or producer of Symfony Messenger. A rescuer is a worker that claims the messages of others immediately.

require 'Symfony/Component/Messenger/Bridge/Redis/autoload.php';

use Symfony\Component\Messenger\Bridge\Redis\Transport\{Connection, RedisTransport};
use Symfony\Component\Messenger\{Envelope, MessageBus, Worker};
use Symfony\Component\Messenger\Handler\HandlersLocator;
use Symfony\Component\Messenger\Middleware\HandleMessageMiddleware;
use Symfony\Component\Messenger\Stamp\DelayStamp;

class Job
{
    public function __construct(public string $id) {}
}

function handle(Job $job)
{
    // The test creates this file in order to kill the worker while it has a message.
    if (@unlink('hang-' . getenv('WORKER_NAME'))) {
        sleep(3600);
    }
    file_put_contents('completed', "$job->id\n", FILE_APPEND);
}

$options = $argv[1] === 'rescue' ? ['redeliver_timeout' => 0, 'claim_interval' => 0] : [];
$transport = new RedisTransport(Connection::fromDsn(getenv('MESSENGER_TRANSPORT_DSN'), $options));

if ($argv[1] !== 'produce') {
    $bus = new MessageBus([new HandleMessageMiddleware(new HandlersLocator([Job::class => ['handle']]))]);
    (new Worker(['jobs' => $transport], $bus))->run(['sleep' => 20_000]);
    exit(1);
}

while ([$id, $kind] = fscanf(STDIN, '%s %s')) {
    $transport->send(new Envelope(new Job($id), $kind === 'delayed' ? [new DelayStamp(100)] : []));
    echo "ok\n";
}
