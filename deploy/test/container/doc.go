// Package container tests the image and compose file in deploy/container with Podman, using the commands in
// deploy/container/README.md.
package container
