// Package store only pins the dependencies of the tests that the run script executes.
package store
