package events

import "context"

// SaveDueRefusalsForTest runs one pass of the task that writes refused requests to the audit log.
func (s *Service) SaveDueRefusalsForTest(ctx context.Context) error { return s.saveDueRefusals(ctx) }
