# An application as it might ship. compose.sh replaces SERVICE with the name of the Redis service, and writes .env.
x-php: &php
  image: php
  restart: always
  volumes: ["./app:/app:ro"]
  environment:
    REDIS_HOST: SERVICE
    REDIS_PASSWORD: ${PASSWORD}
    SESSION_PATH: tcp://SERVICE:6379${PASSWORD:+?auth=}${PASSWORD}
  depends_on:
    SERVICE: {condition: service_healthy}

services:
  SERVICE:
    image: redis
    restart: always
    command: redis-server --protected-mode no --dir /data ${PASSWORD:+--requirepass} ${PASSWORD}
    user: "999"
    read_only: true
    cap_drop: [ALL]
    ports: ["${REDIS_PORT}:6379"]
    volumes: ["data:/data"]
    healthcheck:
      test: '[ "$$(redis-cli ${PASSWORD:+-a} ${PASSWORD} ping)" = PONG ]'
      interval: 3s
      retries: 20

  web:
    <<: *php
    command: php-fpm --nodaemonize -c /app/php.ini --fpm-config /app/php-fpm.conf
    ports: ["${WEB_PORT}:9000"]

  worker:
    <<: *php
    command: php -c /app/php.ini /app/worker.php
    user: www-data
    stop_grace_period: 30s

volumes:
  data:
