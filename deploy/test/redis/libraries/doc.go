// Package libraries runs unmodified Redis libraries through failovers, configured by the code blocks of docs/redis.md.
//
// Each directory in testdata, except rejections, is a web application, in which the guide's block replaces the comment
// GUIDE. It listens on $PORT, and serves POST requests. One with sessions has these paths:
//
//	/login?user=NAME  starts a session, and responds "ok"
//	/visit            responds "NAME N" to the session's Nth visit, or "anonymous"
//	/logout           deletes the session, and responds "ok"
//
// A counter is a path that responds N to the Nth request from any client.
package libraries
