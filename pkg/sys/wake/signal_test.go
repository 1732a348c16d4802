package wake

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

func TestSignal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s Signal
		s.Send() // nobody waits
		woken := make(chan struct{})
		for range 3 {
			next := s.Next()
			go func() { <-next; woken <- struct{}{} }()
		}
		synctest.Wait()
		s.Send()
		for range 3 {
			<-woken
		}
		select {
		case <-s.Next():
			require.Fail(t, "the next call of Send has not come")
		default:
		}
	})
}
