package ratelimit

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"muster.internal/internal/testbed"
)

func TestQueueServesKeysInTurn(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		q := NewQueue(1, 1)
		check(t, q.Acquire(t.Context(), "x", 0))
		var order strings.Builder
		for _, key := range strings.Split("aaaabc", "") {
			go func() {
				if q.Acquire(t.Context(), key, time.Hour) == nil {
					order.WriteString(key)
					q.Release(key)
				}
			}()
			synctest.Wait()
		}
		if err := q.Acquire(t.Context(), "d", time.Second); !errors.Is(err, ErrQueueTimeout) {
			t.Errorf("a full queue: %v", err)
		}
		q.Release("x")
		synctest.Wait()
		if order.String() != "abcaaa" || len(q.keys) != 0 || q.free != 1 {
			t.Errorf("order %s, %d keys left, %d slots free", &order, len(q.keys), q.free)
		}
	})
}

func TestQueueLimitsEachKey(t *testing.T) {
	q := NewQueue(3, 1)
	check(t, q.Acquire(t.Context(), "a", 0))
	if q.Acquire(t.Context(), "a", 0) == nil {
		t.Error("one key got a second slot")
	}
	check(t, q.Acquire(t.Context(), "b", 0))
}

func TestQueuePrefers(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		q, served := NewQueue(1, 1), make(chan string, 2)
		check(t, q.Acquire(t.Context(), "holder", 0))
		for _, key := range []string{"first", "preferred"} {
			go func() {
				if q.Acquire(t.Context(), key, time.Hour) == nil {
					served <- key
					q.Release(key)
				}
			}()
			synctest.Wait()
		}
		time.Sleep(time.Minute)
		if wait := q.LongestWait(); wait != time.Minute {
			t.Errorf("the longest wait is %v", wait)
		}
		q.Prefer("preferred")
		q.Release("holder")
		if got := <-served + " " + <-served; got != "preferred first" {
			t.Errorf("served %s", got)
		}
	})
}
