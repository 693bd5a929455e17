// Package stall bounds the wait for calls that cannot be canceled. A system call on a dying disk, a suspended
// pool or a mount whose server is gone can block for good, and so can a program that makes one, even after
// SIGKILL. Such a call runs in its own goroutine, which the caller abandons.
//
// Until an abandoned call has returned, further calls for the same subject fail at once. Blocked calls
// therefore neither pile up nor delay their caller again.
package stall

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"muster.internal/internal/sys/safego"
)

// ErrNoAnswer is wrapped by the error of a call that was abandoned, or was not made because an earlier one is
// still blocked.
var ErrNoAnswer = errors.New("does not answer")

// A Subject is what a call waits for.
type Subject struct {
	Name string // is shown to operators, as in "the disk /dev/sda"
	Key  string // tells apart subjects of the same name; it may be empty, and is never shown
}

// listedAfter is how long a call must have been blocked for List to name it. A sleeping hard disk spins up sooner.
const listedAfter = 30 * time.Second

// A call is one call that has not returned.
type call struct {
	Subject
	began time.Time
}

var (
	mu        sync.Mutex
	abandoned []*call
)

// Within is Until with a time limit, for the subject with the given name.
func Within[T any](limit time.Duration, name string, f func() (T, error)) (T, error) {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	return Until(ctx, Subject{Name: name}, f)
}

// Do is Within for a function without results.
func Do(limit time.Duration, name string, f func()) error {
	_, err := Within(limit, name, func() (struct{}, error) {
		f()
		return struct{}{}, nil
	})
	return err
}

// Until returns the results of f, unless ctx ends first. f then continues concurrently with the caller, so it
// must not write to anything that the caller goes on to use.
func Until[T any](ctx context.Context, s Subject, f func() (T, error)) (T, error) {
	var nothing, value T
	if isBlocked(s) {
		return nothing, s.noAnswer()
	}
	c := &call{s, time.Now()}
	done := make(chan error, 1)
	safego.Go(nil, func() {
		err := safego.Call(func() (err error) {
			value, err = f()
			return err
		})
		mu.Lock()
		defer mu.Unlock()
		abandoned = slices.DeleteFunc(abandoned, func(other *call) bool { return other == c })
		done <- err
	})
	select {
	case err := <-done:
		return value, err
	case <-ctx.Done():
	}
	mu.Lock()
	defer mu.Unlock()
	if len(done) > 0 { // f has returned at the last moment
		return value, <-done
	}
	abandoned = append(abandoned, c)
	return nothing, s.noAnswer()
}

func (s Subject) noAnswer() error { return fmt.Errorf("%s %w", s.Name, ErrNoAnswer) }

func isBlocked(s Subject) bool {
	mu.Lock()
	defer mu.Unlock()
	return slices.ContainsFunc(abandoned, func(c *call) bool { return c.Subject == s })
}

// List returns the sorted names of the subjects whose abandoned calls have been blocked for half a minute or more.
func List() (names []string) {
	mu.Lock()
	defer mu.Unlock()
	for _, c := range abandoned {
		if time.Since(c.began) >= listedAfter {
			names = append(names, c.Name)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}
