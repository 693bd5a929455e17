package host

import (
	"context"
	"time"

	"muster.internal/api"
)

// checkCredentialTimeout limits how long the agent, at its startup, delays the workloads to ask the
// control plane whether the machine was expunged.
const checkCredentialTimeout = 3 * time.Second

// CheckCredential sends an empty heartbeat to find out whether the control plane still accepts the
// agent key.
func (l *link) CheckCredential() error {
	ctx, cancel := context.WithTimeout(l.ctx, checkCredentialTimeout)
	defer cancel()
	_, err := l.keyClient.Heartbeat(ctx, api.Heartbeat{})
	return err
}

// ConfirmStopped tells the control plane that this expunged machine's workloads have stopped. If the
// current agent key is unknown there, it tries the next key, which an interrupted rotation may have activated.
func (l *link) ConfirmStopped() (api.StopReceipt, error) {
	r, err := l.keyClient.ConfirmStopped(l.ctx, api.StopConfirmation{APIKey: l.credential.APIKey})
	if l.nextCredential != nil && api.IsCode(err, api.CodeUnauthenticated) {
		return l.keyClient.ConfirmStopped(l.ctx, api.StopConfirmation{APIKey: l.nextCredential.APIKey})
	}
	return r, err
}

func (l *link) PowerOff() error { return l.powerOff() }
