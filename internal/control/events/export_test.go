package events

import "context"

func (s *Service) SaveDueRefusals(ctx context.Context) error {
	return s.saveRefusals(ctx, s.refusals.TakeDue)
}
