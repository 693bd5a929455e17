package recovery

import (
	"context"
	"crypto/sha256"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// ObserveCheckpoint implements httpapi.RecoveryGate. A checkpoint is a position in the audit log that the
// control plane has signed and given to an agent or booter. If the client at the address source presents
// one whose entry the database lacks, the database has lost changes, and recovery mode starts. A
// checkpoint that this installation did not sign is ignored, so a forgery cannot force recovery mode.
func (s *Service) ObserveCheckpoint(ctx context.Context, signed, source string) error {
	sum := sha256.Sum256([]byte(signed))
	if s.History.IsKnown(sum) {
		return nil
	}
	cp, err := s.Signer.Verify(signed)
	if err != nil {
		return nil
	}
	found, err := s.Contains(ctx, db.Position{Seq: cp.Seq, Hash: cp.Hash})
	if err != nil {
		return err
	}
	if !found {
		cause := fmt.Sprintf("an agent or booter at %s has a checkpoint of audit entry %d, which the database lacks", source, cp.Seq)
		if err := s.enterRecovery(ctx, Evidence{Checkpoint: cp, Cause: cause}); err != nil {
			return err
		}
	}
	s.History.Remember(sum)
	return nil
}

// enterRecovery calls EnterRecovery for this replica, and logs it if recovery mode has started.
// It then refreshes this replica's cached state of recovery mode.
func (s *Service) enterRecovery(ctx context.Context, e Evidence) error {
	e.OpenedAt = s.History.Opened()
	entered, err := s.EnterRecovery(ctx, s.Now(), api.SystemCaller, e)
	if err != nil {
		return err
	}
	if entered {
		s.Log.Error("the database went back in time; entered recovery mode", "cause", e.Cause)
	}
	_, err = s.History.Current(ctx)
	return err
}

// Admit implements httpapi.RecoveryGate. In recovery mode any key or certificate may have been
// revoked by a change that the database has lost, so Admit lets through only operators, logins,
// monitoring, and the reports and polls of agents. An agent's poll is refused at a later stage, after it
// has told the control plane which declaration the node has.
func (s *Service) Admit(ctx context.Context, by api.Caller, actions []api.Action) error {
	for _, a := range actions {
		switch a {
		case api.ActHealth, api.ActLogin, api.ActMetricsRead, api.ActLink, api.ActRefresh:
			return nil
		}
	}
	// Even operators get no tickets, because a ticket is signed with a machine's secret, which a lost
	// change may have revoked.
	if by.Operator != "" && !slices.Contains(actions, api.ActTicketIssue) {
		return nil
	}
	return s.History.CheckNotRecovering(ctx)
}
