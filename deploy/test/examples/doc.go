// Package examples runs the programs in pkg/understudy/examples through a failover.
package examples
