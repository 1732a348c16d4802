<?php

return [
'default' => 'redis',
'prefix' => 'laravel',
// GUIDE
];
