package events

import "context"

// SaveDueRefusalsForTest runs the task that writes refusals to the audit log once.
func (s *Service) SaveDueRefusalsForTest(ctx context.Context) error { return s.saveDueRefusals(ctx) }
