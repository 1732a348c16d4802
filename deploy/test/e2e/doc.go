// Package e2e tests clusters of real processes in real time by killing, freezing and partitioning them. README.md maps
// each fault to its tests. Scenarios that would wait for minutes belong in deploy/test/integration, which uses virtual
// time.
package e2e
