// Package subject is the code that package mutant's tests mutate.
package subject

// Larger returns the larger of two numbers.
func Larger(a, b int) int {
	if a > b {
		return a
	}
	return b
}
