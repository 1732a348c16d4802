// Package examples has the test of the programs in its directories. README.md describes them.
package examples
