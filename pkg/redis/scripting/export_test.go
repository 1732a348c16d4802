package scripting

// The tests that use package redistest are external, because it imports this package.

const MaxScriptBytes = maxScriptBytes
