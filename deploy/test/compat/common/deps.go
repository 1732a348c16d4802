// Package common only pins the dependencies of the tests that the run script executes.
package common

import _ "go.etcd.io/etcd/tests/v3/common"
