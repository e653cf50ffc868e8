//! Containers that call the services of their namespace.

use serde_json::{Value, json};

use super::{DEPLOY, HOST, SERVER};
use crate::support::user::User;
use crate::support::{Plan, expect_words};

pub(crate) const ASKS: &str = "import http.client, os
def main(args):
    server = http.client.HTTPConnection(os.environ['EMBERMESH_SERVICES'].split('/')[2])
    server.request('GET', args['path'], headers=args.get('headers', {}))
    answer = server.getresponse()
    return {'status': answer.status, 'text': answer.read().decode()}
";

#[test]
#[ignore = "needs Python"]
fn a_function_calls_a_service_at_another_node_although_no_node_has_an_ingress() {
    let mesh = Plan::nodes(2).start();
    let user = User::of(&mesh);
    user.saves("web/server.py", SERVER);
    user.saves("ask.py", ASKS);
    user.types(0, &format!("{DEPLOY} --require node=n2 && embermesh deploy ask.py --require node=n1"));
    let ask = |request: Value| mesh[1].run("ask", &request).result["text"].as_str().unwrap().to_owned();
    let forged = json!({"X-Forwarded-For": "127.0.0.1", "X-Embermesh-Tick": "now"});
    let seen = ask(json!({"path": "/web/orders?page=2", "headers": forged}));
    expect_words(&seen, &["\"/orders?page=2\"", HOST, "\"169.254.77.2\""]);
    assert!(!seen.contains("embermesh-tick"), "{seen}");
    expect_words(&ask(json!({"path": "/shop.Orders/List", "headers": {"Host": "web"}})), &["\"/shop.Orders/List\""]);
    expect_words(&ask(json!({"path": "/ask/x"})), &["no service for `/ask/x`", "$EMBERMESH_SERVICES/SERVICE/PATH"]);
}

#[test]
#[ignore = "needs Python"]
fn a_sibling_gets_a_cookie_of_its_own_for_a_back_ends_session_and_the_back_end_never_sees_that() {
    let mesh = Plan::nodes(1).start();
    let user = User::of(&mesh);
    user.saves("web/server.py", SERVER);
    user.saves("ask.py", &ASKS.replace("'status': answer.status", "'cookies': answer.getheader('Set-Cookie')"));
    user.types(0, &format!("{DEPLOY} && embermesh deploy ask.py"));
    let login = mesh[1].run("ask", &json!({"path": "/web/?header=Set-Cookie:+login=1"}));
    let sticky = login.text("cookies").split([' ', ';']).find(|it| it.starts_with("__sticky-")).unwrap();
    let visit = mesh[1].run("ask", &json!({"path": "/web/", "headers": {"Cookie": format!("login=1; {sticky}")}}));
    expect_words(visit.text("text"), &[r#""cookie": "login=1""#]);
}
