<?php
// Laravel's cache, rate limiter, locks and scheduler.

require 'Illuminate/autoload.php';

use Illuminate\Cache\RateLimiter;
use Illuminate\Console\Scheduling\Schedule;

$app = new Illuminate\Foundation\Application(__DIR__);
$app->instance('config', new Illuminate\Config\Repository([
    'database' => require __DIR__ . '/database.php',
    'cache' => require __DIR__ . '/cache.php',
]));
$app->register(Illuminate\Redis\RedisServiceProvider::class);
$app->register(Illuminate\Cache\CacheServiceProvider::class);
new Illuminate\Foundation\Console\Kernel($app, $app['events']); // chooses the scheduler's store
$app->boot();
$cache = $app['cache'];

switch ($argv[1]) {
    case 'page':
        try {
            $fetch = fn ($key) => $cache->remember($key, 3600, fn () => $key . $argv[2]);
            echo implode(' ', array_map($fetch, ['a', 'b', 'c']));
        } catch (RedisException) {
            echo 'error';
        }
        break;
    case 'fill':
        for ($i = 0; $i < 40; $i++) {
            $cache->put(uniqid(), random_bytes(100_000), 3600) or exit('failed to write');
        }
        break;
    case 'hit':
        echo $app[RateLimiter::class]->hit('client', 3600);
        break;
    case 'lock':
        echo $cache->lock('report', 3600)->get() ? 'acquired' : 'held';
        break;
    case 'schedule':
        $task = $app[Schedule::class]->exec('true')->withoutOverlapping();
        echo $task->mutex->create($task) ? 'acquired' : 'held';
        break;
}
