package protocol

import (
	"fmt"
	"strconv"
)

// FormatSize formats a byte count for display, such as "1.5 MiB".
func FormatSize(bytes int64) string {
	switch {
	case bytes >= 1<<30:
		return fmt.Sprintf("%.1f GiB", float64(bytes)/(1<<30))
	case bytes >= 1<<20:
		return fmt.Sprintf("%.1f MiB", float64(bytes)/(1<<20))
	}
	return fmt.Sprintf("%.1f KiB", float64(bytes)/(1<<10))
}

// FormatFlagSize formats a byte count for pasting into a command: exactly, and as one word, such as "1280MiB".
func FormatFlagSize(bytes int64) string {
	switch {
	case bytes%(1<<30) == 0:
		return fmt.Sprintf("%dGiB", bytes>>30)
	case bytes%(1<<20) == 0:
		return fmt.Sprintf("%dMiB", bytes>>20)
	}
	return strconv.FormatInt(bytes, 10)
}
