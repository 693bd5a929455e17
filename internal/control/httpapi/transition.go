package httpapi

import (
	"context"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// parseEvent returns the lifecycle event for a verb such as "disable", which is the last segment of a
// URL path. kindName names the kind of object in the error message, as in "a node".
func parseEvent(kind lifecycle.Subject, kindName, verb string) (api.Event, error) {
	i, ok := lifecycle.ByVerb(kind, verb)
	if !ok {
		return "", api.Problemf(api.CodeNotFound, "%s has no operator event %q", kindName, verb)
	}
	return i.Event, nil
}

func bindTransitionRegistration(a *API, o *api.Operation) {
	type input struct {
		UUID  string `path:"uuid" maxLength:"64"`
		Event string `path:"event" maxLength:"64" doc:"cancel-setup, disable or readmit"`
	}
	handleJSON(a, o, func(ctx context.Context, s Session, in *input) (api.Registration, error) {
		e, err := parseEvent(lifecycle.Registrations, "a registration", in.Event)
		if err != nil {
			return api.Registration{}, err
		}
		return s.TransitionRegistration(ctx, in.UUID, e)
	})
}

func bindTransitionMachine(a *API, o *api.Operation) {
	type input struct {
		ID    string `path:"id" maxLength:"64"`
		Event string `path:"event" maxLength:"64" doc:"accept, separate, move-nic or forget"`
	}
	handleJSON(a, o, func(ctx context.Context, s Session, in *input) (api.Machine, error) {
		e, err := parseEvent(lifecycle.Machines, "a machine", in.Event)
		if err != nil {
			return api.Machine{}, err
		}
		return s.TransitionMachine(ctx, in.ID, e)
	})
}

func bindTransitionNode(a *API, o *api.Operation) {
	type input struct {
		ID    string `path:"id" maxLength:"64"`
		Event string `path:"event" maxLength:"64" doc:"no-provision or resume"`
	}
	handleJSON(a, o, func(ctx context.Context, s Session, in *input) (api.Node, error) {
		e, err := parseEvent(lifecycle.Nodes, "a node", in.Event)
		if err != nil {
			return api.Node{}, err
		}
		return s.TransitionNode(ctx, in.ID, e)
	})
}

func bindTransitionDisk(a *API, o *api.Operation) {
	type input struct {
		ID    string `path:"id" maxLength:"64"`
		Event string `path:"event" maxLength:"64" doc:"graceful-remove or keep"`
	}
	handleJSON(a, o, func(ctx context.Context, s Session, in *input) (api.NodeDisk, error) {
		e, err := parseEvent(lifecycle.Disks, "a disk", in.Event)
		if err != nil {
			return api.NodeDisk{}, err
		}
		return s.TransitionDisk(ctx, in.ID, e)
	})
}

func bindTransitionBootRecord(a *API, o *api.Operation) {
	type input struct {
		MAC   string `path:"mac" maxLength:"64"`
		Event string `path:"event" maxLength:"64" doc:"enroll, decommission or reactivate"`
	}
	handleJSON(a, o, func(ctx context.Context, s Session, in *input) (api.BootRecord, error) {
		e, err := parseEvent(lifecycle.BootRecords, "a boot record", in.Event)
		if err != nil {
			return api.BootRecord{}, err
		}
		return s.TransitionBootRecord(ctx, in.MAC, e)
	})
}

// bindDeleteBootRecord refuses every request to delete a boot record, and names the lifecycle events to use
// instead.
func bindDeleteBootRecord(a *API, o *api.Operation) {
	type input struct {
		MAC string `path:"mac" maxLength:"64"`
	}
	handleStream(a, o, func(_ context.Context, _ Session, in *input) (func(huma.Context), error) {
		p := api.Problemf(api.CodeNotAllowed, "cannot delete boot record %s, because it would lose its address: "+
			"decommission it to stop serving it, or reactivate it to start over", in.MAC)
		p.Allowed = []string{"decommission", "reactivate"}
		return func(ctx huma.Context) {
			ctx.SetHeader("Allow", "GET, HEAD, PATCH")
			a.rejectRequest(ctx, p)
		}, nil
	})
}
