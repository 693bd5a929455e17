package httpapi

import (
	"context"

	"muster.internal/api"
)

type pollQuery struct {
	PollToken string `query:"poll_token" required:"true" maxLength:"64"`
	Wait      int    `query:"wait" minimum:"0" maximum:"60" doc:"Seconds to wait for approval"`
}

// registerAgentRoutes registers the routes that an agent calls to enroll and report in.
func (a *API) registerAgentRoutes() {
	handleJSON(a, op{method: post, path: "/v1/agent/register", id: "register", summary: "Register a machine and get a claim code", actions: anyOf(api.ActRegister)},
		func(ctx context.Context, s Session, in *body[api.RegisterRequest]) (api.RegisterReply, error) {
			return s.Register(ctx, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/agent/register/status", id: "register-status", summary: "Wait for approval; the agent key is returned only once", actions: anyOf(api.ActRegister), long: true},
		func(ctx context.Context, s Session, in *pollQuery) (api.RegisterStatus, error) {
			return s.RegisterStatus(ctx, in.PollToken, secondsToDuration(in.Wait))
		})
	handleJSON(a, op{method: post, path: "/v1/agent/enrol", id: "enroll", summary: "Redeem an enrollment token for an agent key", actions: anyOf(api.ActRegister)},
		func(ctx context.Context, s Session, in *body[api.EnrollRequest]) (api.EnrollReply, error) {
			return s.Enroll(ctx, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/agent/stopped", id: "confirm-stopped", summary: "Confirm, with its revoked key, that an expunged machine has stopped its work", actions: anyOf(api.ActRegister)},
		func(ctx context.Context, s Session, in *body[api.StopConfirmation]) (api.StopReceipt, error) {
			return s.ConfirmStopped(ctx, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/agent/refresh", id: "refresh", summary: "Update an enrolled machine's registration", actions: anyOf(api.ActRefresh), lenient: true},
		func(ctx context.Context, s Session, in *body[api.RefreshRequest]) (api.Registration, error) {
			return s.Refresh(ctx, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/agent/heartbeat", id: "heartbeat", summary: "Report that the machine is alive", actions: anyOf(api.ActHeartbeat)},
		func(ctx context.Context, s Session, in *body[api.Heartbeat]) (api.HeartbeatReply, error) {
			return s.Heartbeat(ctx, in.Body)
		})
}
