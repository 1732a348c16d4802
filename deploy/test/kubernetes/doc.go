// Package kubernetes tests the Helm chart. chart_test.go lints and renders it. kubernetes_test.go follows
// deploy/helm/README.md on a real cluster, which testbed.sh starts on this machine. See CONTRIBUTING.md for the command.
package kubernetes
