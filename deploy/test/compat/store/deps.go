// Package store has only the requirements of the tests that its script runs.
package store
