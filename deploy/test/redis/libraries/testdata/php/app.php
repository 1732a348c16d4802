<?php

$path = parse_url($_SERVER['REQUEST_URI'], PHP_URL_PATH);
if ($path === '/locked') {
    session_id('shared'); // concurrent requests lose updates unless the session is locked
}
session_start();

switch ($path) {
    case '/login':
        session_regenerate_id(true);
        $_SESSION = ['user' => $_GET['user'], 'visits' => 0];
        echo 'ok';
        break;
    case '/visit':
        echo isset($_SESSION['user']) ? $_SESSION['user'] . ' ' . ++$_SESSION['visits'] : 'anonymous';
        break;
    case '/logout':
        session_destroy();
        echo 'ok';
        break;
    case '/locked':
        echo $_SESSION['count'] = ($_SESSION['count'] ?? 0) + 1;
        break;
}
session_write_close();
