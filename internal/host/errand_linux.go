package host

import "time"

// errandPatience is how long the main loop normally waits for an errand.
const errandPatience = 3 * time.Second

// An errand reads storage for the main loop, which must not wait for a disk that is slow or hangs. The zero
// value is ready to use. Only the main loop may call its methods.
type errand[T any] struct {
	result chan T // nil unless the errand is under way, or its result has not been taken
}

// start calls work in another goroutine, and waits for at most patience. If work takes longer, wake is
// called when it ends. The errand must be idle.
func (e *errand[T]) start(patience time.Duration, work func() T, wake func()) {
	result, ended := make(chan T, 1), make(chan struct{})
	e.result = result
	go func() {
		defer close(ended)
		result <- work()
	}()
	select {
	case <-ended:
	case <-time.After(patience):
		go func() {
			<-ended
			wake()
		}()
	}
}

// isIdle reports whether the result of the last start, if any, has been taken.
func (e *errand[T]) isIdle() bool { return e.result == nil }

// take returns the result of the last start, once. It does not wait.
func (e *errand[T]) take() (result T, hasEnded bool) {
	select {
	case result = <-e.result:
		e.result = nil
		return result, true
	default:
		return result, false
	}
}
