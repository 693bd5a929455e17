package booter

import "sync"

// machineLocks holds one mutex per machine. It keeps the booter's reports about one machine in order
// without delaying the reports about other machines. The zero value is ready for use.
type machineLocks struct {
	mu    sync.Mutex
	locks map[string]*machineLock // by machine UUID, while in use
}

type machineLock struct {
	sync.Mutex
	users int // goroutines that hold or await the lock; guarded by machineLocks.mu
}

// lock takes a machine's lock, and returns the function that releases it. A lock that nobody holds
// or awaits is deleted.
func (s *machineLocks) lock(uuid string) (unlock func()) {
	s.mu.Lock()
	if s.locks == nil {
		s.locks = map[string]*machineLock{}
	}
	l := s.locks[uuid]
	if l == nil {
		l = new(machineLock)
		s.locks[uuid] = l
	}
	l.users++
	s.mu.Unlock()
	l.Lock()
	return func() {
		l.Unlock()
		s.mu.Lock()
		defer s.mu.Unlock()
		l.users--
		if l.users == 0 {
			delete(s.locks, uuid)
		}
	}
}
