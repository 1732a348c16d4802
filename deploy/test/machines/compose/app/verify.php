<?php
// Checks that each visit in the request's body has its session, and that its job was done.
require 'connect.php';

foreach (explode("\n", file_get_contents('php://input')) as $visit) {
    session_id($visit);
    session_start(['read_and_close' => true]);
    ($_SESSION['visit'] ?? null) === $visit or exit("session $visit is missing");
    $redis->sIsMember('done', $visit) or exit("job $visit is not done");
}
echo 'ok as ', posix_getpwuid(posix_geteuid())['name'];
