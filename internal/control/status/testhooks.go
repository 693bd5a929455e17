package status

import "time"

// CacheForTest returns the cache of the fleet's snapshot.
func (s *Service) CacheForTest() *statusCache { return s.cache }

// MarkSlowForTest makes the cache behave as if building a snapshot were slow, and the latest build
// had taken the given time.
func (s *statusCache) MarkSlowForTest(took time.Duration) {
	snapshot := *s.latest.Load()
	snapshot.took, snapshot.slow = took, true
	s.latest.Store(&snapshot)
}
