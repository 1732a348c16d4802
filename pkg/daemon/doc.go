// Package daemon has the common parts of monitors and nodes: flags, logs, goroutines and network
// access. Their HTTP server is package httpd.
package daemon
