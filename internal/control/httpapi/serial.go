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

type serialInputRequest struct {
	ID   string `path:"id" maxLength:"64"`
	Body api.SerialInput
}

// registerSerialRoutes registers the routes of api.SerialConsoleService.
func (a *API) registerSerialRoutes() {
	handleStream(a, op{method: post, path: "/v1/power/{id}/console", id: "open-serial-console", produces: sseMediaType, actions: anyOf(api.ActSerialConsole),
		summary: `Open a machine's serial console, and stream it as server-sent events: "output", then "end" with a problem`},
		func(_ context.Context, s Session, in *openSerialRequest) (func(huma.Context), error) {
			return func(hc huma.Context) {
				a.serveSSE(hc, "open the console again", func(ctx context.Context, o *sseWriter) error {
					return s.OpenSerialConsole(ctx, in.ID, api.SerialConsoleRequest{TakeOver: in.TakeOver}, func(out api.SerialOutput) error {
						data, _ := json.Marshal(out) // plain data
						return o.write("event: output\ndata: %s\n\n", data)
					})
				})
			}, nil
		})
	handleNoContent(a, op{method: post, path: "/v1/consoles/{id}/input", id: "send-serial-input", summary: "Type into a serial console session", actions: anyOf(api.ActSerialConsole)},
		func(ctx context.Context, s Session, in *serialInputRequest) error {
			return s.SendSerialInput(ctx, in.ID, in.Body)
		})
}
