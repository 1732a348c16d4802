# Adds a proxy for one application. It is a separate file because it needs logins/app.login, which only a running cluster
# can issue. See deploy/container/README.md#add-a-proxy.
#
# The image's health check asks the proxy on port 7379 whether it can read its map, so the application can declare:
#
#   depends_on:
#     proxy: {condition: service_healthy}

services:
  proxy:
    image: ${UNDERSTUDY_IMAGE:-localhost/understudy:latest}
    container_name: understudy-proxy
    # The proxy creates the password file from the login file's #local-proxy line.
    command: >-
      understudy proxy --login /etc/understudy/app.login --local-password-file /data/local-password
      --listen 0.0.0.0:7379 --expose-as proxy:7379
    ports: ["127.0.0.1:7379:7379"]
    volumes: ["proxy:/data", "./logins:/etc/understudy:ro,z"]
    restart: always
    read_only: true
    cap_drop: [ALL]
    security_opt: [no-new-privileges]

volumes:
  proxy:
