// Package mutants removes one rule at a time from the state machines and the Redis engine, and requires that a test then
// fails. An ordinary run only checks that each edit still applies. UNDERSTUDY_MUTANTS=1 runs the trials.
//
// Start with mutants_test.go. The package imports only pkg/testkit, and refers to the code by path.
package mutants
