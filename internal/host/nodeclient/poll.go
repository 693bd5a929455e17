package nodeclient

import (
	"context"
	"errors"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

// checkpointSaveInterval keeps an idle agent from writing to its disk after every poll.
const checkpointSaveInterval = time.Hour

// pollState is what the client remembers from one poll to the next.
type pollState struct {
	lastWasAnswered bool // the agent has missed no response

	// The remaining fields concern a control plane that refuses polls because its database was restored.
	loggedRefusal string            // the type of the refusal that was logged last
	resentFor     string            // the checkpoint for which the inventory was last sent again
	sentDigests   map[string]string // the digests of the node's declaration, as last sent
}

// Next implements agent.ControlPlane. It checks for a new credential only after the response, so that an
// idle agent stays asleep.
func (c *Client) Next(request api.LinkPoll) (api.LinkResponse, error) {
	request.Missed = !c.polls.lastWasAnswered
	request.Skipped = c.describeSkipped()
	p, began := c.newPoll(request), c.config.Clock.Moment().Up
	ctx, end := c.watchPoll()
	c.send(ctx, &p)
	wasWoken := end()
	if c.isReplaced() {
		return api.LinkResponse{}, agent.ErrReplaced
	}
	c.polls.lastWasAnswered = false
	if p.Err != nil && wasWoken && c.ctx.Err() == nil {
		return api.LinkResponse{}, agent.ErrInterrupted
	}

	c.noteResult(p.Err)
	if p.Err != nil {
		c.uploads.doubt() // the database may be restored from a backup while it is unreachable
		if isUnacceptable(p.Err) {
			c.uploads.forget(api.HealthDocument) // its content may be the cause, and must not keep the node from polling
		}
		c.afterPoll(c.ctx, &p)
		c.handleRecovery(p.Err)
		return api.LinkResponse{}, p.Err
	}
	c.config.Contact.answered.Store(true)
	if missing := c.uploads.markMissing(p.Response.Missing); len(missing) > 0 {
		return api.LinkResponse{Missing: missing}, nil
	}
	p.Response.Missing = nil // they were never skipped, so polling again at once would not help
	c.uploads.confirm(began, c.config.Clock.Moment().Up)
	c.polls = pollState{lastWasAnswered: true, resentFor: c.polls.resentFor}
	if p.Response.Declaration != nil {
		// A control plane with a restored database discards health that refers to a generation of the
		// declaration that it has not issued yet. It may have issued that generation now.
		c.uploads.forget(api.HealthDocument)
	}
	c.saveCheckpoint(p.Response)
	c.afterPoll(c.ctx, &p)
	return p.Response, nil
}

// minPollTime is how long a poll lasts at least while an apply is unfinished. Jobs that end in quick
// succession would otherwise interrupt every poll, and the agent would get no news until the last had ended.
const minPollTime = 500 * time.Millisecond

// watchPoll returns the context for a poll, which the Waker cancels. While an apply is unfinished, it does
// not do so within minPollTime. The caller must call end after the poll.
func (c *Client) watchPoll() (_ context.Context, end func() (wasWoken bool)) {
	waker := c.config.Waker
	if !c.isApplying {
		return waker.watch(c.ctx)
	}
	ctx, cancel := context.WithCancel(c.ctx)
	stop := c.config.Clock.Go(ctx, func(ctx context.Context) {
		if c.config.Clock.Sleep(ctx, minPollTime) == nil {
			waker.beginWait(cancel)
		}
	})
	return ctx, func() (wasWoken bool) {
		cancel()
		stop() // first, so that beginWait cannot follow endWait
		return waker.endWait()
	}
}

// newPoll returns a poll over the current connection. It copies what it needs, so that a concurrent
// keepalive can send it while the main loop goes on.
func (c *Client) newPoll(request api.LinkPoll) Poll {
	return Poll{Request: request, Node: c.Node(), Credential: c.credential, API: c.certClient}
}

// send completes p's request, sends it, and stores the result in p.
func (c *Client) send(ctx context.Context, p *Poll) {
	for _, s := range c.config.Subsystems {
		s.BeforePoll(p)
	}
	if c.config.Logs != nil {
		p.Request = c.config.Logs.Secrets.Poll(p.Request)
	}
	now := c.config.Clock.Moment()
	p.Request.Version, p.Request.Capability = api.Build, api.Capability
	p.Request.BootID, p.Request.Time = now.Boot, now.Wall.UTC()
	p.Response, p.Err = p.API.LinkNext(ctx, p.Request)
}

func (c *Client) afterPoll(ctx context.Context, p *Poll) {
	for _, s := range c.config.Subsystems {
		s.AfterPoll(ctx, p)
	}
}

// saveCheckpoint stores the checkpoint of a response, a signed statement of how far the control plane's
// audit log has come. If the response asks for a change, the checkpoint is on disk before the agent
// acts. Even after a restart, the agent can then prove that a restored database has lost that change.
func (c *Client) saveCheckpoint(response api.LinkResponse) {
	maxAge := checkpointSaveInterval
	if response.HasNews() {
		maxAge = 0
	}
	if err := c.config.Checkpoint.Set(response.Checkpoint, maxAge); err != nil {
		c.log("cannot save the control plane's checkpoint: " + err.Error())
	}
}

// handleRecovery checks whether a poll failed with err because the control plane's database was restored
// to an earlier state. If so, it logs that once, schedules the inventory to be sent again, and describes the
// node's declaration if the control plane needs that.
func (c *Client) handleRecovery(err error) {
	refusal, ok := errors.AsType[*api.Problem](err)
	if !ok || (refusal.Type != api.TypeRecovery && refusal.Type != api.TypeHeld) {
		return
	}
	if c.polls.loggedRefusal != refusal.Type {
		c.polls.loggedRefusal = refusal.Type
		c.log("receiving no declarations or commands: " + refusal.Error())
	}
	// The node's checkpoint stays the same throughout one recovery.
	if checkpoint := c.config.Checkpoint.Get(); c.polls.resentFor != checkpoint {
		c.polls.resentFor = checkpoint
		c.uploads.forget(api.RefreshDocument)
		c.uploads.forget(api.HardwareDocument)
		c.config.Machine.Request(NeedInventory)
	}
	if err := c.sendDigests(refusal); err != nil {
		c.log("cannot describe this node's declaration to the control plane: " + err.Error())
	}
}

// sendDigests sends the digests of the node's declaration to a control plane that has refused a poll
// because its restored database lacks that declaration. It sends nothing if the control plane already
// has the digests.
func (c *Client) sendDigests(refusal *api.Problem) error {
	state, err := c.config.Store.Load()
	if err != nil {
		return err
	}
	peers := c.config.Store.SharedCopy(resource.SharedPeers)
	digests := state.DigestsToSend(refusal, c.polls.sentDigests, peers, c.config.Machine.Guest)
	if digests == nil {
		return nil
	}
	if err := c.certClient.SetLinkDigests(c.ctx, api.DeclarationDigests{Digests: digests, Data: state.Sent().Data()}); err != nil {
		return err
	}
	c.polls.sentDigests = digests
	return nil
}
