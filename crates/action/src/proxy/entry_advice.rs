//! What to try with a folder that has no entry point, going by the usual names of files.

const LAMBDA: &str = "For a handler of AWS Lambda's, add a main.py with these lines:\n";
const DOCKERFILE: &str = "\nFor its Dockerfile, build the image and deploy that, to nodes with --engine docker:\n
docker build -t IMAGE FOLDER && embermesh deploy NAME --image IMAGE";
const WEB_APP: &str = "A web app is deployed as a service:\n";

/// A paragraph for the end of an error, or nothing. `has` tells whether a file is at the folder's top.
pub(super) fn entry_advice(has: impl Fn(&str) -> bool) -> String {
    let lambda = |module: &str, function: &str| {
        format!("\n{LAMBDA}\nfrom {module} import {function}\ndef main(args): return {function}(args, None)")
    };
    let has_requirements = ["requirements.txt", "pyproject.toml", "package.json"].into_iter().any(&has);
    let install = if has_requirements { " --install" } else { "" };
    let service = |commands: &[&str]| {
        let lines = commands.iter().map(|command| format!("\nembermesh deploy FOLDER{install} --run '{command}'"));
        format!("\n{WEB_APP}{}", lines.collect::<String>())
    };
    let advice = [
        ("lambda_function.py", lambda("lambda_function", "lambda_handler")),
        ("handler.py", lambda("handler", "handler")),
        ("manage.py", service(&["gunicorn --bind :$PORT PROJECT.wsgi"])),
        ("app.py", service(&["gunicorn --bind :$PORT app:app", "uvicorn --port $PORT app:app"])),
        ("app/main.py", service(&["uvicorn --port $PORT app.main:app"])),
        ("server.py", service(&["python3 server.py"])),
        ("server.js", service(&["node server.js"])),
        ("app.js", service(&["node app.js"])),
    ];
    let of_code = advice.into_iter().find(|(file, _)| has(file)).map(|(_, text)| text).unwrap_or_default();
    of_code + if has("Dockerfile") { DOCKERFILE } else { "" }
}
