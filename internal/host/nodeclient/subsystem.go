package nodeclient

import (
	"context"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/host/burnjob"
	"muster.internal/internal/host/erasejob"
	"muster.internal/internal/host/logstream"
	"muster.internal/internal/host/orderjob"
	"muster.internal/internal/host/quorumpeer"
	"muster.internal/internal/proto/setup"
)

// A Subsystem is a part of the agent that works beside the main loop. Embed NoHooks to implement only some
// of the methods. BeforePoll and AfterPoll are also called concurrently with an apply, for its keepalives.
// p.Request.Busy is then set.
type Subsystem interface {
	// Declare passes on a declaration that was loaded from the store, or is about to be applied. d may be nil.
	Declare(d *resource.Declaration)
	// BeginApply is called before each turn of an apply of d, and may set d.IsPatching. The function end,
	// unless it is nil, receives the result. Those functions are called in the reverse order of the subsystems.
	BeginApply(d *resource.Declaration, trigger string) (end func(resource.Report, error))
	// BeforePoll may add to p.Request.
	BeforePoll(p *Poll)
	// AfterPoll acts on p.Response or p.Err. It is also called if an upload has failed, so that no poll is sent.
	AfterPoll(ctx context.Context, p *Poll)
	// Close stops the subsystem.
	Close()
}

// A Poll is one long poll or keepalive, and the connection over which it is sent.
type Poll struct {
	Request  api.LinkPoll
	Response api.LinkResponse // empty if Err is set
	Err      error

	Node       string
	Credential setup.Credential
	API        *client.Client // authenticates with the node's certificate
}

// NoHooks is a Subsystem that does nothing.
type NoHooks struct{}

func (NoHooks) Declare(*resource.Declaration)                                         {}
func (NoHooks) BeginApply(*resource.Declaration, string) func(resource.Report, error) { return nil }
func (NoHooks) BeforePoll(*Poll)                                                      {}
func (NoHooks) AfterPoll(context.Context, *Poll)                                      {}
func (NoHooks) Close()                                                                {}

// Background returns a Subsystem that needs to be told nothing, and that the given function stops.
func Background(stop func()) Subsystem { return background{stop: stop} }

type background struct {
	NoHooks
	stop func()
}

func (s background) Close() { s.stop() }

type logSubsystem struct {
	NoHooks
	server *logstream.Server
}

func (s logSubsystem) Declare(d *resource.Declaration) {
	if d != nil {
		s.server.SetDeclaration(d)
	}
}

func (s logSubsystem) AfterPoll(_ context.Context, p *Poll) {
	s.server.Start(p.Response, p.Credential, p.API)
}
func (s logSubsystem) Close() { s.server.Close() }

// BurnIn returns the Subsystem that carries out burn-in orders. It must come before the subsystems that need
// memory or disks, which the tests occupy until an order stops them.
func BurnIn(r *burnjob.Runner) Subsystem { return burnInSubsystem{runner: r} }

type burnInSubsystem struct {
	NoHooks
	runner *burnjob.Runner
}

func (s burnInSubsystem) BeforePoll(p *Poll) { p.Request.BurnIn = s.runner.Current() }
func (s burnInSubsystem) AfterPoll(_ context.Context, p *Poll) {
	s.runner.Follow(p.Response.BurnIn, p.API)
}
func (s burnInSubsystem) Close() { s.runner.Stop() }

// Erasures returns the Subsystem that erases disks.
func Erasures(r *erasejob.Runner) Subsystem { return erasureSubsystem{runner: r} }

type erasureSubsystem struct {
	NoHooks
	runner *erasejob.Runner
}

func (s erasureSubsystem) Declare(d *resource.Declaration) { s.runner.SetDeclaration(d) }
func (s erasureSubsystem) BeforePoll(p *Poll)              { p.Request.Erasing = s.runner.Erasing() }
func (s erasureSubsystem) AfterPoll(_ context.Context, p *Poll) {
	s.runner.Start(p.Response.Erasures, p.API)
}
func (s erasureSubsystem) Close() { s.runner.Close() }

// Orders returns the Subsystem that carries out patches and reboots.
func Orders(r *orderjob.Runner) Subsystem { return orderSubsystem{runner: r} }

type orderSubsystem struct {
	NoHooks
	runner *orderjob.Runner
}

func (s orderSubsystem) Declare(d *resource.Declaration) { s.runner.SetDeclaration(d) }
func (s orderSubsystem) BeforePoll(p *Poll)              { p.Request.Orders = s.runner.Reports() }
func (s orderSubsystem) AfterPoll(_ context.Context, p *Poll) {
	s.runner.Follow(p.Request, p.Response, p.API)
}

func (s orderSubsystem) BeginApply(d *resource.Declaration, trigger string) func(resource.Report, error) {
	return s.runner.BeginApply(d, trigger)
}

// quorumRetrySeconds delays the next poll after the report on the trust quorum has failed. Otherwise the
// control plane would ask for that report again at once.
const quorumRetrySeconds = 5

// Quorum returns the Subsystem that connects the node's member of the trust quorum to the control plane.
func Quorum(peer *quorumpeer.Peer, log func(text string)) Subsystem {
	return quorumSubsystem{peer: peer, log: log}
}

type quorumSubsystem struct {
	NoHooks
	peer *quorumpeer.Peer
	log  func(text string)
}

func (s quorumSubsystem) BeforePoll(p *Poll) { p.Request.Quorum = s.peer.Connect(p.Node, p.API) }
func (s quorumSubsystem) Close()             { s.peer.Close() }

func (s quorumSubsystem) AfterPoll(ctx context.Context, p *Poll) {
	if !p.Response.Quorum {
		return
	}
	if err := s.peer.Sync(ctx); err != nil && ctx.Err() == nil {
		s.log("cannot report on the trust quorum: " + err.Error())
		p.Response.NextSeconds = max(p.Response.NextSeconds, quorumRetrySeconds)
	}
}
