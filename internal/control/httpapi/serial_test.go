package httpapi_test

import (
	"context"

	"muster.internal/api"
)

func (s session) OpenSerialConsole(_ ctx, machine string, r api.SerialConsoleRequest, f func(api.SerialOutput) error) error {
	out, err := fakeResult[api.SerialOutput](s.f, "OpenSerialConsole", machine, r)
	if err != nil {
		return err
	}
	if err := f(out); err != nil {
		return err
	}
	return api.Problemf(api.CodeGone, "the session has ended")
}

func (s session) SendSerialInput(_ ctx, id string, in api.SerialInput) error {
	return s.f.recordCall("SendSerialInput", id, in)
}

func init() {
	methodCalls = append(methodCalls,
		call0("OpenSerialConsole", "admin", func(e allServices, c context.Context) (got []api.SerialOutput, err error) {
			err = e.OpenSerialConsole(c, "id", api.SerialConsoleRequest{TakeOver: true}, func(out api.SerialOutput) error {
				got = append(got, out)
				return nil
			})
			if got != nil && api.IsCode(err, api.CodeGone) {
				err = nil
			}
			return got, err
		}),
		call2("SendSerialInput", "admin", func(e allServices, c context.Context, id string, in api.SerialInput) (struct{}, error) {
			return struct{}{}, e.SendSerialInput(c, id, in)
		}),
	)
}
