// Package ascii compares and converts the case of ASCII letters only, as Redis does for the names of commands and options.
//
// Package strings follows Unicode, in which "ſ" is a lowercase S and the Kelvin sign is an uppercase k. It would accept
// names that Redis rejects.
//
// The package imports no other package of the project.
package ascii

import "strings"

// caseBit distinguishes a lowercase letter from the uppercase one.
const caseBit = 'a' - 'A'

// EqualFold reports whether a and b differ at most in the case of ASCII letters.
func EqualFold(a, b string) bool {
	if len(a) != len(b) {
		return false
	}

	for i := range len(a) {
		if a[i] != b[i] && (a[i]^b[i] != caseBit || !isLetter(a[i]|caseBit, 'a')) {
			return false
		}
	}
	return true
}

// ToLower returns s with its ASCII letters in lower case. It allocates only if one changes.
func ToLower(s string) string { return swapCase(s, 'A') }

// ToUpper returns s with its ASCII letters in upper case. It allocates only if one changes.
func ToUpper(s string) string { return swapCase(s, 'a') }

// swapCase changes the case of the letters in the alphabet that begins with first.
func swapCase(s string, first byte) string {
	unchanged := 0
	for unchanged < len(s) && !isLetter(s[unchanged], first) {
		unchanged++
	}
	if unchanged == len(s) {
		return s
	}

	var out strings.Builder
	out.Grow(len(s))
	out.WriteString(s[:unchanged])
	for _, c := range []byte(s[unchanged:]) {
		if isLetter(c, first) {
			c ^= caseBit
		}
		out.WriteByte(c)
	}
	return out.String()
}

// isLetter reports whether c is in the alphabet that begins with first, which is 'a' or 'A'.
func isLetter(c, first byte) bool { return first <= c && c <= first+('z'-'a') }
