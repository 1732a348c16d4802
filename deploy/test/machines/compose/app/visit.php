<?php
// Saves a new session and enqueues a job, both named by the request's body.
require 'connect.php';

$visit = file_get_contents('php://input');
session_id($visit);
session_start();
$_SESSION['visit'] = $visit;
session_write_close();

$redis->lPush('jobs', $visit) or exit($redis->getLastError());
echo 'ok as ', posix_getpwuid(posix_geteuid())['name'];
