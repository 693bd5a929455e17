package httpapi

import (
	"context"
	"encoding/json"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
)

type openSerialRequest struct {
	ID       string `path:"id" maxLength:"64"`
	TakeOver bool   `query:"take_over" doc:"End another operator's session instead of failing"`
}

func bindOpenSerialConsole(a *API, o *api.Operation) { bindConsole(a, o, Session.OpenSerialConsole) }

func bindOpenGuestConsole(a *API, o *api.Operation) { bindConsole(a, o, Session.OpenGuestConsole) }

// bindConsole registers an operation that streams a serial console as server-sent events. open is the
// method of Session that opens the console.
func bindConsole(
	a *API,
	o *api.Operation,
	open func(Session, context.Context, string, api.SerialConsoleRequest, func(api.SerialOutput) error) error,
) {
	handleStream(a, o, func(_ context.Context, s Session, in *openSerialRequest) (func(huma.Context), error) {
		return func(hc huma.Context) {
			a.serveSSE(hc, "open the serial console again", func(ctx context.Context, o *sseWriter) error {
				return open(s, ctx, in.ID, api.SerialConsoleRequest{TakeOver: in.TakeOver}, func(out api.SerialOutput) error {
					data, _ := json.Marshal(out) // cannot fail: out is plain data
					return o.write("event: output\ndata: %s\n\n", data)
				})
			})
		}, nil
	})
}
