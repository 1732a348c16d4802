// Package style checks the conventions in CONTRIBUTING.md that the linter cannot enforce.
package style
