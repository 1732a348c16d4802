// Package common has only the requirements of the tests that its script runs.
package common

import _ "go.etcd.io/etcd/tests/v3/common"
