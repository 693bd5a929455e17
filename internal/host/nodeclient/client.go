// Package nodeclient is a node's client of the control plane. It enrolls, renews the certificate, uploads
// the node's documents, polls, and passes the answers to the agent's main loop and its subsystems.
//
// There is no other such client. The agent, the simulators, the benchmarks and the tests all run it, and
// differ only in their Config: the transport, the clock, the store and the machine.
package nodeclient

import (
	"context"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/erasejob"
	"muster.internal/internal/host/logstream"
)

// A Config describes the surroundings of one run of the agent.
type Config struct {
	// Addresses is the transport. All requests fail over together among its addresses.
	Addresses *client.Addresses
	Clock     Clock
	Store     Store
	Machine   Machine
	// Log prints a message. It must be safe for concurrent use.
	Log func(text string)

	// The remaining fields are optional.

	// Waker lets local events interrupt the client's waits.
	Waker *Waker
	// Subsystems are told of each declaration and poll, in this order.
	Subsystems []Subsystem
	// Logs serves requests for logs, adds log lines to the reports of failures, and knows the secrets to mask.
	Logs *logstream.Server
	// Checkpoint keeps the control plane's checkpoint. By default it is lost when the run ends.
	Checkpoint *credential.Checkpoint
	// Standing is told whether the control plane accepts the node's credential.
	Standing *erasejob.Standing
	// Contact is told of the control plane's answers.
	Contact *Contact
}

// A Machine is the machine that the client manages and reports on.
type Machine interface {
	agent.Applier
	agent.System
	Ledger
	HealthSource
	InventorySource
}

// A Client is a node's connection to the control plane, for one run of the agent. It is not safe for
// concurrent use. Most callers need only Run.
type Client struct {
	config Config
	ctx    context.Context

	credentials
	uploads   uploads
	documents documents
	polls     pollState

	isApplying bool // the latest apply has not finished
}

// New returns a client that works until ctx ends. It reads the node's credentials, and does not connect.
// The caller must call Close, which also closes the subsystems.
func New(ctx context.Context, config Config) (*Client, error) {
	if config.Waker == nil {
		config.Waker = new(Waker)
	}
	if config.Checkpoint == nil {
		config.Checkpoint = new(credential.Checkpoint)
	}
	if config.Standing == nil {
		config.Standing = new(erasejob.Standing)
	}
	if config.Contact == nil {
		config.Contact = new(Contact)
	}
	if config.Logs != nil {
		config.Subsystems = append([]Subsystem{logSubsystem{server: config.Logs}}, config.Subsystems...)
	}
	c := &Client{config: config, ctx: api.WithCheckpoint(ctx, config.Checkpoint.Get)}
	c.documents.hardware.startedAt = config.Clock.Moment().Up
	if err := c.loadCredentials(); err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

// Run runs the agent's main loop until ctx ends, and returns what agent.Run returns. It closes the subsystems.
func Run(ctx context.Context, config Config) error {
	c, err := New(ctx, config)
	if err != nil {
		return err
	}
	defer c.Close()
	return agent.Run(c.Environment())
}

// Environment returns what the agent's main loop needs.
func (c *Client) Environment() agent.Environment {
	return agent.Environment{
		Clock:        interruptibleClock{c.config.Clock, c},
		Store:        declaringStore{c.config.Store, c},
		Applier:      busyApplier{c.config.Machine, c},
		System:       c.config.Machine,
		Credentials:  c,
		ControlPlane: c,
		Log:          c.log,
	}
}

// Close stops the subsystems, the last one first, and closes the connections.
func (c *Client) Close() {
	for i := len(c.config.Subsystems) - 1; i >= 0; i-- {
		c.config.Subsystems[i].Close()
	}
	c.disconnect()
	if c.keyClient != nil {
		c.keyClient.Close()
	}
}

// A Contact shows the machine how far the client has come with the control plane. The zero value is ready to
// use, and it is safe for concurrent use.
type Contact struct {
	accepted atomic.Bool
	answered atomic.Bool // the control plane has answered a poll, even if only by listing what it lacks
}

// IsAccepted reports whether the control plane has accepted the node's latest poll or upload.
func (c *Contact) IsAccepted() bool { return c.accepted.Load() }

// IsReturning reports whether the agent has just started, and nothing shows yet that its node has changed.
// The first results of slow checks are then expected to repeat what the control plane has, so they need not
// interrupt the poll.
func (c *Contact) IsReturning() bool { return !c.answered.Load() }

// noteResult records whether the control plane has accepted a poll or an upload that ended with err.
func (c *Client) noteResult(err error) {
	c.config.Contact.accepted.Store(err == nil)
	c.config.Standing.Note(err)
}

// log prints a message, unless the agent is shutting down and failures are expected.
func (c *Client) log(text string) {
	if c.ctx.Err() == nil {
		c.config.Log(text)
	}
}

// An interruptibleClock implements agent.Clock.
type interruptibleClock struct {
	Clock
	c *Client
}

func (k interruptibleClock) Pause(d time.Duration) error {
	ctx, end := k.c.config.Waker.watch(k.c.ctx)
	err := k.Sleep(ctx, d)
	if wasWoken := end(); wasWoken {
		err = k.c.ctx.Err()
	}
	if err == nil && k.c.isReplaced() {
		return agent.ErrReplaced
	}
	return err
}

// A declaringStore passes the declaration that it loads to the subsystems. Erasures and patches must
// respect the declared disks and packages even if no apply succeeds.
type declaringStore struct {
	agent.Store
	c *Client
}

func (s declaringStore) Load() (agent.PersistedState, error) {
	state, err := s.Store.Load()
	if err == nil {
		s.c.declare(state.Declaration)
	}
	return state, err
}

func (c *Client) declare(d *resource.Declaration) {
	for _, s := range c.config.Subsystems {
		s.Declare(d)
	}
}
