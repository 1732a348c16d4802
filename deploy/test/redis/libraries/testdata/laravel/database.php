<?php

return ['redis' => [
// GUIDE
]];
