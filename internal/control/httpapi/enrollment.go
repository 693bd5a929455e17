package httpapi

import (
	"context"

	"muster.internal/api"
)

// Each kind of window has its own routes.
var (
	bindAutoApproveWindow      = windowGetter(api.AutoApproveWindow)
	bindOpenAutoApproveWindow  = windowOpener(api.AutoApproveWindow)
	bindCloseAutoApproveWindow = windowCloser(api.AutoApproveWindow)
	bindEnrollmentWindow       = windowGetter(api.EnrollmentWindow)
	bindOpenEnrollmentWindow   = windowOpener(api.EnrollmentWindow)
	bindCloseEnrollmentWindow  = windowCloser(api.EnrollmentWindow)
)

func windowGetter(k api.WindowKind) func(*API, *api.Operation) {
	return func(a *API, o *api.Operation) {
		handleJSON(a, o, func(ctx context.Context, s Session, _ *noInput) (api.Window, error) { return s.Window(ctx, k) })
	}
}

func windowOpener(k api.WindowKind) func(*API, *api.Operation) {
	return func(a *API, o *api.Operation) {
		handleJSON(a, o, func(ctx context.Context, s Session, in *body[api.OpenWindowRequest]) (api.Window, error) {
			return s.OpenWindow(ctx, k, in.Body)
		})
	}
}

func windowCloser(k api.WindowKind) func(*API, *api.Operation) {
	return func(a *API, o *api.Operation) {
		handleNoContent(a, o, func(ctx context.Context, s Session, _ *noInput) error { return s.CloseWindow(ctx, k) })
	}
}
