// Package style checks those habits of CONTRIBUTING.md for which the linter has no rule.
package style
