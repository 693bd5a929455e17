package httpapi

import (
	"context"

	"muster.internal/api"
)

type feedQuery struct {
	Booter string `query:"booter" required:"true" maxLength:"64" doc:"Name of the booter"`
	After  int64  `query:"after" minimum:"0" doc:"Position in the change feed; 0 returns everything"`
	Wait   int    `query:"wait" minimum:"0" maximum:"60" doc:"Seconds to wait for a change"`
}

type booterName struct {
	Name string `path:"name" maxLength:"64"`
}

type sightings struct {
	Booter    string         `json:"booter"`
	Sightings []api.Sighting `json:"sightings" maxItems:"1000"`
}

type traces struct {
	Booter string          `json:"booter"`
	Traces []api.BootTrace `json:"traces" maxItems:"128"`
}

// registerBooterAdminRoutes registers the routes of api.BooterAdminService.
func (a *API) registerBooterAdminRoutes() {
	handleJSON(a, op{method: get, path: "/v1/booters", id: "list-booters", summary: "List booters and their status", actions: anyOf(api.ActBootRead)},
		func(ctx context.Context, s Session, _ *noInput) (list[api.BooterStatus], error) {
			return newList(s.Booters(ctx))
		})
	handleNoContent(a, op{method: remove, path: "/v1/booters/{name}", id: "remove-booter", dryRun: true, summary: "Delete a retired booter", actions: anyOf(api.ActBooterRemove)},
		func(ctx context.Context, s Session, in *booterName) error { return s.RemoveBooter(ctx, in.Name) })
}

// registerBooterRoutes registers the routes that booters call.
func (a *API) registerBooterRoutes() {
	handleJSON(a, op{method: get, path: "/v1/booter/feed", id: "booter-feed", summary: "Follow changes to boot records, the boot policy and approved setups", actions: anyOf(api.ActBooterFeed), long: true},
		func(ctx context.Context, s Session, in *feedQuery) (api.BooterFeed, error) {
			return s.Feed(ctx, in.Booter, in.After, secondsToDuration(in.Wait))
		})
	handleJSON(a, op{method: post, path: "/v1/booter/sightings", id: "booter-sightings", summary: "Report network boot requests", actions: anyOf(api.ActBooterFeed)},
		func(ctx context.Context, s Session, in *body[sightings]) (list[api.BootRecord], error) {
			return newList(s.ReportSightings(ctx, in.Body.Booter, in.Body.Sightings))
		})
	handleNoContent(a, op{method: post, path: "/v1/booter/traces", id: "booter-traces", summary: "Report the booter's recent exchanges with machines", actions: anyOf(api.ActBooterFeed)},
		func(ctx context.Context, s Session, in *body[traces]) error {
			return s.ReportTraces(ctx, in.Body.Booter, in.Body.Traces)
		})
	handleNoContent(a, op{method: post, path: "/v1/booter/status", id: "booter-status", summary: "Report the booter's status and staged images", actions: anyOf(api.ActBooterFeed)},
		func(ctx context.Context, s Session, in *body[api.BooterStatus]) error {
			return s.ReportBooter(ctx, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/booter/announce", id: "announce", summary: "Report a machine that announced itself on the boot bus", actions: anyOf(api.ActAnnounce)},
		func(ctx context.Context, s Session, in *body[api.Announcement]) (api.Announced, error) {
			return s.Announce(ctx, in.Body)
		})
	handleNoContent(a, op{method: post, path: "/v1/booter/registrations/{uuid}/survey", id: "survey", summary: "Report a machine's disks", actions: anyOf(api.ActAnnounce), lenient: true},
		func(ctx context.Context, s Session, in *uuidBody[api.Survey]) error {
			return s.Survey(ctx, in.UUID, in.Body)
		})
	handleNoContent(a, op{method: post, path: "/v1/booter/registrations/{uuid}/session-changed", id: "session-changed", summary: "Report that another connection took, or tried to take, a machine's queue", actions: anyOf(api.ActAnnounce)},
		func(ctx context.Context, s Session, in *uuidBody[api.SessionChange]) error {
			return s.SessionChanged(ctx, in.UUID, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/booter/registrations/{uuid}/take", id: "take-bundle", summary: "Fetch an approved setup's bundle; succeeds only once", actions: anyOf(api.ActBooterInstall)},
		func(ctx context.Context, s Session, in *uuidBody[api.TakeRequest]) (api.TakenBundle, error) {
			return s.TakeBundle(ctx, in.UUID, in.Body)
		})
	handleNoContent(a, op{method: post, path: "/v1/booter/registrations/{uuid}/progress", id: "report-progress", summary: "Report the progress of a running setup", actions: anyOf(api.ActBooterInstall)},
		func(ctx context.Context, s Session, in *uuidBody[api.SetupProgress]) error {
			return s.SetupProgress(ctx, in.UUID, in.Body)
		})
	handleNoContent(a, op{method: post, path: "/v1/booter/registrations/{uuid}/setup-complete", id: "setup-complete", summary: "Report that a setup succeeded", actions: anyOf(api.ActBooterInstall)},
		func(ctx context.Context, s Session, in *uuidBody[api.SetupOutcome]) error {
			return s.SetupComplete(ctx, in.UUID, in.Body)
		})
	handleNoContent(a, op{method: post, path: "/v1/booter/registrations/{uuid}/setup-failed", id: "setup-failed", summary: "Report that a setup failed", actions: anyOf(api.ActBooterInstall)},
		func(ctx context.Context, s Session, in *uuidBody[api.SetupOutcome]) error {
			return s.SetupFailed(ctx, in.UUID, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/booter/boot-records/{mac}/root-password", id: "take-root-password", summary: "Fetch the root password hash, once per boot", actions: anyOf(api.ActBooterInstall)},
		func(ctx context.Context, s Session, in *macBody[api.BootSecretRequest]) (api.BootSecret, error) {
			return s.TakeRootPassword(ctx, in.MAC, in.Body)
		})
}
