// Package container tests the image and the compose file in deploy/container with Podman, by the
// commands of docs/containers.md.
package container
