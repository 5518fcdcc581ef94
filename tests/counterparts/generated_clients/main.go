// Submits a named job to the server in the first argument, and prints its result.
package main

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"os"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	ctx := context.Background()
	authorize := func(_ context.Context, request *http.Request) error {
		request.Header.Set("Authorization", "Bearer "+os.Getenv("TOKEN"))
		return nil
	}
	client := must(NewClientWithResponses(os.Args[1], WithRequestEditorFn(authorize)))
	call := FunctionCall{Kwargs: &map[string]any{"order_id": 10}}
	submitted := must(client.SubmitFunctionWithResponse(ctx, "shop.summarize", call))
	if submitted.JSON201 == nil {
		log.Fatal(string(submitted.Body))
	}
	seconds := float32(30)
	for {
		waited := must(client.WaitWithResponse(ctx, WaitRequest{Ids: []string{submitted.JSON201.Id}, Wait: &seconds}))
		if waited.JSON200 == nil {
			log.Fatal(string(waited.Body))
		}
		if ended := waited.JSON200.Ended; len(ended) > 0 {
			fmt.Println(ended[0].Result)
			return
		}
	}
}
