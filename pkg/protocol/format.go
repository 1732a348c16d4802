package protocol

// OldFormatAdvice is the remedy for data that only versions before the oldest supported one wrote.
const OldFormatAdvice = "it predates the oldest supported version, so restore a backup made by 0.9.0"

// FormatAdvice returns the remedy for data in the format found, which a binary that reads the format supported rejects.
func FormatAdvice(found, supported int64) string {
	if found < supported {
		return OldFormatAdvice
	}
	return "install the version that wrote it"
}
