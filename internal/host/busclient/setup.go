package busclient

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
)

// SetupInterval is the SetupOptions.Interval of a real machine.
const SetupInterval = 2 * time.Second

// questionTimeout limits one request to the booter. It is longer than the booter waits for the control
// plane, so that the machine learns why there is no answer.
const questionTimeout = 15 * time.Second

// ErrSetupEnded means that the control plane no longer wants a setup.
var ErrSetupEnded = errors.New("the setup was canceled, or its approval has ended")

// SetupOptions says how a running setup reaches its booter. It uses HTTP instead of the boot bus, because
// the setup is a script in its own process.
type SetupOptions struct {
	HTTP     *http.Client  // must connect from the machine's own address
	URL      string        // see agent.Args.SetupURL
	Interval time.Duration // the time between two questions whether the setup is still wanted
	Log      func(text string)
}

// A StandingOrder implements agent.StandingOrder by asking the booter.
type StandingOrder struct {
	o     SetupOptions
	order setup.Order
	ctx   context.Context
}

// FollowSetup keeps asking the booter whether a setup is still wanted, until ctx ends. The context that it
// returns ends with the cause ErrSetupEnded once it is not. A booter that does not answer ends nothing.
func FollowSetup(ctx context.Context, order setup.Order, o SetupOptions) (context.Context, *StandingOrder) {
	ctx, end := context.WithCancelCause(ctx)
	s := &StandingOrder{o: o, order: order, ctx: ctx}
	go func() {
		defer end(ErrSetupEnded)
		for ctxtime.Sleep(ctx, o.Interval) == nil {
			if errors.Is(s.ask("", ""), ErrSetupEnded) {
				return
			}
		}
	}()
	return ctx, s
}

// Err implements agent.StandingOrder.
func (s *StandingOrder) Err() error { return context.Cause(s.ctx) }

// AwaitPermit implements agent.StandingOrder. It asks again until there is an answer, for at most as long
// as an approval lasts.
func (s *StandingOrder) AwaitPermit(permit api.SetupPermit, ticket string) error {
	deadline := time.Now().Add(api.SetupDeadline)
	lastLogged := ""
	for n := 0; s.Err() == nil; n++ {
		err := s.ask(permit, ticket)
		if err == nil {
			return nil
		}
		if errors.Is(err, ErrSetupEnded) {
			return ErrSetupEnded // without the URL of a request that the cancellation interrupted
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("no answer within %s: %w", api.SetupDeadline, err)
		}
		if s.Err() == nil && err.Error() != lastLogged {
			lastLogged = err.Error()
			s.o.Log("no answer yet; will ask again: " + lastLogged)
		}
		_ = ctxtime.Sleep(s.ctx, backoff.Delay(s.o.Interval/4, 4*s.o.Interval, n)) // the loop condition handles cancellation
	}
	return s.Err()
}

// ask sends one question to the booter. With an empty permit, it asks only whether the setup is still wanted.
func (s *StandingOrder) ask(permit api.SetupPermit, ticket string) error {
	ctx, cancel := context.WithTimeout(s.ctx, questionTimeout)
	defer cancel()
	query := url.Values{"machine": {s.order.ServerUUID}, "attempt": {strconv.FormatInt(s.order.Attempt, 10)}, "permit": {string(permit)}}
	q, err := http.NewRequestWithContext(ctx, http.MethodGet, s.o.URL+"?"+query.Encode(), nil)
	if err != nil {
		return err
	}
	q.Header.Set(setup.TicketHeader, ticket) // errors quote the URL, so it must not have the ticket
	q.Close = true                           // an idle connection would count against the booter's connection limit
	resp, err := s.o.HTTP.Do(q)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(io.LimitReader(resp.Body, 1<<10))
	if err != nil {
		return err
	}
	if resp.StatusCode == http.StatusConflict {
		return ErrSetupEnded
	}
	if resp.StatusCode != http.StatusOK || string(body) != setup.Permitted {
		return fmt.Errorf("the booter responded %s: %.300s", resp.Status, strings.TrimSpace(string(body)))
	}
	return nil
}
