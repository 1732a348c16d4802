# Two nodes and a monitor, with encryption. Requires the file secrets/secret; see deploy/container/README.md.
# Each process advertises its host name, because a new container may get a different IP address.
#
# Each container uses the image's health check, understudy health. Defining one here would fail with podman-compose
# 1.0, which runs it in a shell that the image lacks. Do not add depends_on with service_healthy between these
# services: none is healthy until the others are running.

x-process: &process
  image: ${UNDERSTUDY_IMAGE:-localhost/understudy:latest}
  environment:
    UNDERSTUDY_SECRET_FILE: /etc/understudy/secret
  restart: always
  stop_grace_period: 90s # longer than the longest --hand-off
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

# The secret is mounted as a directory, because a file mount would not reflect a replaced file.
services:
  m1:
    <<: *process
    container_name: understudy-m1
    command: understudy-monitor --name m1 --advertise m1:8080
    ports: ["127.0.0.1:8080:8080"]
    volumes: ["m1:/data", "./secrets:/etc/understudy:ro,z"]
  app1:
    <<: *process
    container_name: understudy-app1
    command: understudy-node --name app1 --advertise app1:8080 --monitors m1:8080
    ports: ["127.0.0.1:8081:8080"]
    volumes: ["app1:/data", "./secrets:/etc/understudy:ro,z"]
  app2:
    <<: *process
    container_name: understudy-app2
    command: understudy-node --name app2 --advertise app2:8080 --monitors m1:8080
    ports: ["127.0.0.1:8082:8080"]
    volumes: ["app2:/data", "./secrets:/etc/understudy:ro,z"]

volumes:
  m1:
  app1:
  app2:
