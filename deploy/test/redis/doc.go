// Package redis tests the local proxy's Redis protocol against Redis's own programs: it compares the replies with those of
// redis-server, and runs redis-cli. The tests belong to the full suite.
package redis
