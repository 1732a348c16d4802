// Package e2e tests clusters of real processes in real time: it kills them, freezes them and cuts their network.
// README.md lists the fault that each test shows. A scenario that would have to wait for minutes belongs in
// deploy/test/integration, which has virtual time.
package e2e
