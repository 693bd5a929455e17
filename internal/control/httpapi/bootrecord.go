package httpapi

import (
	"context"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

type macInput struct {
	MAC string `path:"mac" maxLength:"64"`
}

type macChange struct {
	MAC  string `path:"mac" maxLength:"64"`
	Body api.BootChange
}

type macEvent struct {
	MAC   string `path:"mac" maxLength:"64"`
	Event string `path:"event" maxLength:"64" doc:"enroll, decommission or reactivate"`
}

// registerBootRecordRoutes registers the routes of api.BootRecordService.
func (a *API) registerBootRecordRoutes() {
	handleList(a, op{method: get, path: "/v1/boot-records", id: "list-boot-records", summary: "List boot records", actions: anyOf(api.ActBootRead)}, Session.BootRecords)
	handleJSON(a, op{method: get, path: "/v1/boot-records/{mac}", id: "get-boot-record", summary: "Get a boot record; an unknown NIC is reported as discovered", actions: anyOf(api.ActBootRead)},
		func(ctx context.Context, s Session, in *macInput) (api.BootRecord, error) {
			return s.BootRecord(ctx, in.MAC)
		})
	handleJSON(a, op{method: get, path: "/v1/boot-records/{mac}/explain", id: "explain-boot", summary: "Explain why a NIC boots or does not, and suggest remedies", actions: anyOf(api.ActBootRead)},
		func(ctx context.Context, s Session, in *macInput) (api.BootExplanation, error) {
			return s.ExplainBoot(ctx, in.MAC)
		})
	handleJSON(a, op{method: patch, path: "/v1/boot-records/{mac}", id: "set-boot-record", summary: "Change a boot record's mode, image, kernel arguments or networking", actions: anyOf(api.ActBootChange)},
		func(ctx context.Context, s Session, in *macChange) (api.BootRecord, error) {
			return s.SetBootRecord(ctx, in.MAC, in.Body)
		})
	handleStream(a, op{method: remove, path: "/v1/boot-records/{mac}", id: "delete-boot-record", summary: "Always fails: decommission or reactivate the boot record instead", actions: anyOf(api.ActBootRead)},
		func(_ context.Context, _ Session, in *macInput) (func(huma.Context), error) {
			p := api.Problemf(api.CodeNotAllowed,
				"cannot delete boot record %s, because it would lose its address: decommission it to stop serving it, or reactivate it to start over", in.MAC)
			p.Allowed = []string{"decommission", "reactivate"}
			return func(ctx huma.Context) {
				ctx.SetHeader("Allow", "GET, HEAD, PATCH")
				a.rejectRequest(ctx, p)
			}, nil
		})
	handleJSON(a, op{method: post, path: "/v1/boot-records/{mac}/{event}", id: "transition-boot-record", dryRun: true, summary: "Apply an event to a boot record (enroll, decommission, reactivate)", actions: anyOf(api.ActBootChange)},
		func(ctx context.Context, s Session, in *macEvent) (api.BootRecord, error) {
			e, err := parseEvent(lifecycle.BootRecords, "a boot record", in.Event)
			if err != nil {
				return api.BootRecord{}, err
			}
			return s.TransitionBootRecord(ctx, in.MAC, e)
		})
}
