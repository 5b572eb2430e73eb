//! Response bodies that keep their memory reservation until they are sent.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http_body::{Frame, SizeHint};

use crate::execute::Reservation;

/// Bytes handed to the connection at a time. The connection drops a body as soon as it has the last piece.
const PIECE: usize = 256 << 10;

/// Keeps `reservation` until the response is sent or abandoned.
pub(crate) fn until_sent(reservation: Reservation, response: Response) -> Response {
    if reservation.is_empty() {
        return response;
    }
    response
        .map(|body| Body::new(ReservedBody { body, rest: Bytes::new(), _reservation: reservation }))
}

struct ReservedBody {
    body: Body,
    /// The unsent part of the current frame.
    rest: Bytes,
    _reservation: Reservation,
}

impl http_body::Body for ReservedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.rest.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.rest = data,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                ended => return Poll::Ready(ended),
            }
        }
        let piece = self.rest.len().min(PIECE);
        // A copy: a part of the whole would keep all of it.
        let piece = Bytes::copy_from_slice(&self.rest.split_to(piece));
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let (rest, of_body) = (self.rest.len() as u64, self.body.size_hint());
        let mut hint = SizeHint::new();
        hint.set_lower(of_body.lower() + rest);
        if let Some(upper) = of_body.upper() {
            hint.set_upper(upper + rest);
        }
        hint
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use axum::response::IntoResponse as _;
    use http_body::Body as _;
    use plinth_api::ErrorCode;
    use plinth_types::VALUE_LIMIT;

    use super::*;
    use crate::execute::ResponseBudget;

    const SHORT: Duration = Duration::from_millis(10);

    /// A connection drops a body as soon as it has all of it, long before the reader has.
    #[tokio::test(start_paused = true)]
    async fn an_answer_keeps_its_room_until_all_but_a_little_is_taken() {
        let budget = ResponseBudget::new(8 << 20);
        let taken = budget.take(8 << 20, SHORT).await.expect("room");
        let said: Vec<u8> = (0..3 * PIECE + 7).map(|at| (at % 251) as u8).collect();
        let mut body = until_sent(taken, said.clone().into_response()).into_body();
        let mut heard = Vec::new();
        while !body.is_end_stream() {
            budget.take(8 << 20, SHORT).await.expect_err("it is not sent yet");
            assert_eq!(body.size_hint().exact(), Some((said.len() - heard.len()) as u64));
            let frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
            let frame = frame.expect("more").expect("a frame");
            let data = frame.into_data().expect("data");
            assert!(data.len() <= PIECE);
            heard.extend_from_slice(&data);
        }
        assert_eq!(heard, said);
        drop(body);
        budget.take(8 << 20, SHORT).await.expect("room again");
    }

    #[tokio::test(start_paused = true)]
    async fn large_answers_wait_for_each_other_until_they_are_sent() {
        let budget = ResponseBudget::new(16 << 20);
        let first = budget.take(8 << 20, SHORT).await.expect("room");
        let second = budget.take(8 << 20, SHORT).await.expect("room");
        let refused = budget.take(VALUE_LIMIT + (1 << 10), SHORT).await.expect_err("no room");
        assert_eq!(refused.0.code, ErrorCode::Overloaded);
        budget.take(VALUE_LIMIT, SHORT).await.expect("one value needs none");

        let answer = until_sent(first, "said".into_response());
        assert_eq!(answer.body().size_hint().exact(), Some(4), "its length is known");
        budget.take(8 << 20, SHORT).await.expect_err("it is not sent yet");
        drop(answer);
        budget.take(8 << 20, SHORT).await.expect("room again");
        drop(second);
        budget.take(1 << 30, SHORT).await.expect("the whole room is enough for any");
    }
}
